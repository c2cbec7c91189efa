"""`resumes.py NAME...` resumes right and wrong scripts once each, and prints whether they are exact.

Like recipes.py, it forks each attempt. The agent's log has the name before each script's lines.
"""

import functools
import itertools
import json
import sys

import torch
from torch import nn

import everstep as es
from everstep.core.memory.messages import LogOnce
from everstep.memory.nodes.agent_client import AgentClient
from everstep.settings.worker_environment import memory_server_address
from tests.memory.recipes import OF_ATTEMPT, attempt
from tests.memory.scripts import PlainLoops, end_attempt

STEPS = 12
# The checkpoint of step 6 is the latest then, and the two steps after it are complete.
EVERY_STEPS = 3
KILL_AT = 8


class Meter:
    total = 0.0


class Average:
    """An EMA that is no Module."""

    def __init__(self, parameters):
        self.values = [it.detach().clone() for it in parameters]

    def step(self, parameters):
        for value, parameter in zip(self.values, parameters, strict=True):
            value.lerp_(parameter.detach(), 0.1)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


class Patience:
    def __init__(self):
        self.waited = 0

    def state_dict(self):
        raise AssertionError("this might be a collective")


def with_average(run, kind=Average, is_passed=True):
    ema = kind(run.model.parameters())
    for _ in run.loops(**({"more": {"ema": ema}} if is_passed else {})).steps(STEPS):
        run.train(torch.randn(4))
        ema.step(run.model.parameters())
    run.seen.append(list(ema.state_dict().values())[-1][0].sum().item())


def with_diffusers(run, is_passed):
    from diffusers.training_utils import EMAModel

    with_average(run, EMAModel, is_passed)


def finds_patience(run):
    stoppers = {"used": Patience(), "unused": Patience()}
    for _ in run.loops().steps(STEPS):
        run.train(torch.randn(4))
        stoppers["used"].waited += 1
    run.seen.append(stoppers["used"].waited)


def masters_and_a_meter(run):
    masters = [it.detach().clone().requires_grad_() for it in run.model.parameters()]
    run.optimizer = torch.optim.Adam(masters)
    run.model.bfloat16()
    meter = Meter()
    memory = run.loops(meter=meter)
    memory.restore()
    for _ in memory.steps(STEPS):
        run.model.zero_grad()
        run.backward(torch.randn(4).bfloat16(), meter.total)
        meter.total += run.seen[-1][-1]
        for master, weight in zip(masters, run.model.parameters(), strict=True):
            master.grad = weight.grad.float()
        run.optimizer.step()
        for master, weight in zip(masters, run.model.parameters(), strict=True):
            weight.data.copy_(master)


def adds_a_group(run, at):
    run.model[0].requires_grad_(False)
    run.optimizer = torch.optim.Adam(run.model[2].parameters())
    memory = run.loops()
    for epoch in memory.epochs(3):
        if epoch == at:
            run.optimizer.add_param_group({"params": run.model[0].requires_grad_().parameters()})
        for _ in memory.steps(4):
            run.train(torch.randn(4))


def hides_a_scale(run, growth):
    scales = (growth**it for it in itertools.count(1))
    for _ in run.loops().steps(STEPS):
        run.backward(torch.randn(4) * next(scales))
        nn.utils.clip_grad_norm_(run.model.parameters(), 0.01)
        run.optimizer.step()
        run.optimizer.zero_grad()


def hides_slow_weights(run):
    """The first repeated step is right until the optimizer has stepped."""
    slow = itertools.repeat(run.model[0].weight.detach() * 2)
    for _ in run.loops().steps(STEPS):
        run.train(torch.randn(4))
        run.model[0].weight.data.copy_(next(slow).lerp_(run.model[0].weight.data, 0.5))


SCRIPTS = {
    "nested_average": with_average,
    "masters_and_a_meter": masters_and_a_meter,
    "group_of_an_earlier_epoch": functools.partial(adds_a_group, at=0),
    "group_of_this_epoch": functools.partial(adds_a_group, at=1),
    "finds_average": functools.partial(with_average, is_passed=False),
    "finds_patience": finds_patience,
    "hides_a_scale": functools.partial(hides_a_scale, growth=1.3),
    "rounds": functools.partial(hides_a_scale, growth=1.00001),
    "hides_slow_weights": hides_slow_weights,
}
WITH_DIFFUSERS = {
    "passed": functools.partial(with_diffusers, is_passed=True),
    "found": functools.partial(with_diffusers, is_passed=False),
}

if __name__ == "__main__":
    # This imports what each child would otherwise import again.
    torch.optim.Adam([torch.zeros(1)]).step()
    if WITH_DIFFUSERS.keys() & set(sys.argv):
        import diffusers.training_utils  # noqa: F401
    for name in sys.argv[1:]:
        script = (SCRIPTS | WITH_DIFFUSERS)[name]
        AgentClient(memory_server_address(), name).tell(LogOnce(f"<{name}>"))
        loops = functools.partial(
            es.MemoryCheckpointer, every_steps=EVERY_STEPS, name=name, ignore=OF_ATTEMPT
        )
        assert (survived := attempt(script, loops, KILL_AT)) is None, survived
        end_attempt(name)
        resumed = attempt(script, loops)
        assert resumed.get("bodies") == list(range(6, STEPS)), resumed
        print(json.dumps([name, resumed["end"] == attempt(script, PlainLoops)["end"]]), flush=True)
