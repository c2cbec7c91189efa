"""An optimizer resumes alike from memory, as an es.Optimizer, and if it is only registered."""

import collections

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR

import everstep as es
from everstep.state.objects import Objects
from everstep.state.optimizers import load_optimizer
from tests.memory.states import load, saved
from tests.replica_groups.recovery.trees import assert_same

Factors = collections.namedtuple("Factors", "left right")


class Script:
    """The objects of a training. `before_step` stands for the script's own code in the loop."""

    def __init__(self, kind=torch.optim.Adam, dtype=torch.float32, **settings):
        torch.manual_seed(0)
        self.net = torch.nn.Linear(4, 4, bias=False, dtype=dtype)
        self.optimizer = kind(self.net.parameters(), **settings)
        self.others = {}
        self.before_step = lambda step: None

    def backward(self, model, step):
        self.before_step(step)
        model.zero_grad()
        model(torch.eye(4, dtype=self.net.weight.dtype) + step).square().mean().backward()


def in_memory(script, folder, steps):
    progress = {"step": 0}
    given = {"net": script.net, "optimizer": script.optimizer, "progress": progress}
    objects = Objects(given | script.others)
    if folder.exists():
        # A resume within an epoch loads twice.
        for _ in range(2):
            load([bytearray(folder.read_bytes())], objects)
    for step in range(progress["step"], steps):
        script.backward(script.net, step)
        script.optimizer.step()
        progress["step"] += 1
    folder.write_bytes(saved(objects)[0])


def wrapped(script, folder, steps):
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, script.net)
        optimizer = es.Optimizer(manager, script.optimizer)
        es.Checkpointer(manager, folder)
        for step in manager.steps(steps):
            optimizer.zero_grad()
            script.backward(model, step)
            assert optimizer.step()


def registered(script, folder, steps):
    with es.Manager() as manager:
        manager.register("net", script.net)
        manager.register("optimizer", script.optimizer)
        es.Checkpointer(manager, folder)
        for step in manager.steps(steps):
            script.backward(script.net, step)
            assert manager.should_commit()
            script.optimizer.step()


@pytest.fixture(params=[in_memory, wrapped, registered])
def resumed(request, tmp_path):
    """Return a function that trains a script in two jobs, and compares it with a single one."""

    def train(make):
        undisturbed, first, second = make(), make(), make()
        request.param(undisturbed, tmp_path / "undisturbed", 5)
        request.param(first, tmp_path / "resumed", 3)
        request.param(second, tmp_path / "resumed", 5)
        assert torch.equal(second.net.weight, undisturbed.net.weight)
        states = (it.optimizer.state[it.net.weight] for it in (second, undisturbed))
        assert_same(*states)
        return second

    return train


class Preconditioned(torch.optim.Optimizer):
    """Like SOAP, it keeps float32 matrices in a list, whatever the dtype of the weights."""

    def __init__(self, parameters, **more):
        super().__init__(parameters, {"lr": 0.05})
        self.more = more

    @torch.no_grad()
    def step(self, closure=None):
        (weight,) = self.param_groups[0]["params"]
        state = self.state[weight]
        if not state:
            state.update(side="left", factors=[torch.eye(4)], count=torch.tensor(1001), **self.more)
            state["norms"] = collections.deque(maxlen=2)
        gradient, (factor,) = weight.grad.float(), state["factors"]
        factor.lerp_(gradient @ gradient.T, 0.001)
        state["norms"].append(gradient.norm())
        weight.sub_(0.05 * factor @ gradient / sum(state["norms"]))


class WithOwnLoader(Preconditioned):
    def load_state_dict(self, state_dict):
        assert list(state_dict["state"]) == [0]
        super().load_state_dict(state_dict)


@pytest.mark.parametrize(
    "kind", [pytest.param(Preconditioned, marks=pytest.mark.soak(release=True)), WithOwnLoader]
)
def test_nested_state_keeps_its_dtypes_strings_and_containers(resumed, kind):
    resumed(lambda: Script(kind, torch.bfloat16, seen=collections.Counter(a=1)))


def test_state_that_torch_cannot_load_comes_back_too(resumed):
    resumed(lambda: Script(Preconditioned, spectrum=np.arange(3.0), blocks=range(2)))


def test_a_named_tuple_in_the_state_comes_back_from_memory(tmp_path):
    for steps in (1, 2):
        script = Script(Preconditioned, pair=Factors(torch.ones(1), 2) if steps == 1 else None)
        in_memory(script, tmp_path / "saved", steps)
    assert script.optimizer.state[script.net.weight]["pair"].right == 2


def test_a_group_that_the_script_holds_still_sets_the_rate(resumed):
    def make():
        script = Script()
        (group,) = script.optimizer.param_groups
        script.before_step = lambda step: group.update(lr=0.1 / (step + 1))
        return script

    resumed(make)


def test_tensors_that_the_script_changes_in_place_stay_the_settings(resumed):
    def make():
        rate, betas = torch.tensor(0.1), (torch.tensor(0.9), torch.tensor(0.99))
        script = Script(lr=rate, betas=betas)
        script.before_step = lambda step: (rate.mul_(0.5), betas[0].mul_(0.5))
        script.rate = rate
        return script

    script = resumed(make)
    assert script.optimizer.param_groups[0]["lr"] is script.rate


def test_a_tensor_from_which_the_script_derives_the_rate_keeps_its_value(resumed):
    def make():
        base = torch.tensor(0.1)
        script = Script(lr=base)
        script.before_step = lambda step: script.optimizer.param_groups[0].update(
            lr=base / (step + 1)
        )
        return script

    resumed(make)


def test_a_rate_that_is_saved_as_a_float_returns_into_its_tensor(resumed):
    """torchtitan does this, and its CUDA graph reads the tensor."""

    def make():
        rate = torch.tensor(0.5)
        script = Script(torch.optim.SGD, lr=rate)
        script.optimizer.register_state_dict_post_hook(
            lambda _, state: state["param_groups"][0].update(lr=float(rate))
        )
        script.before_step = lambda step: rate.mul_(0.5)
        return script

    resumed(make)


def test_an_optimizer_keeps_the_tensors_that_its_hook_has_filled(resumed):
    """torchtitan does this with moments in pinned memory, and saves their views on the CPU."""

    def make():
        script = Script(torch.optim.SGD, momentum=0.9)
        script.pinned = script.optimizer.state[script.net.weight]["momentum_buffer"] = torch.ones(
            4, 4
        )

        def save_view(_, state):
            state["state"][0] = {"momentum_buffer": script.pinned.double()}

        def fill(_, state):
            script.pinned.copy_(state["state"][0]["momentum_buffer"])
            return state | {"state": {0: {"momentum_buffer": script.pinned}}}

        script.optimizer.register_state_dict_post_hook(save_view)
        script.optimizer.register_load_state_dict_pre_hook(fill)
        return script

    script = resumed(make)
    assert script.optimizer.state[script.net.weight]["momentum_buffer"] is script.pinned


def test_a_scheduler_keeps_filling_the_tensor_after_a_resume_from_memory(tmp_path):
    for steps in (2, 4):
        rate = torch.tensor(1.0)
        script = Script(lr=rate)
        scheduler = script.others["scheduler"] = ExponentialLR(script.optimizer, 0.5)
        script.optimizer.register_step_post_hook(lambda *_, it=scheduler: it.step())
        in_memory(script, tmp_path / "saved", steps)
    assert rate == 0.5**4


@pytest.mark.parametrize("kind", [Preconditioned, WithOwnLoader])
@pytest.mark.parametrize("is_offloaded", [True, False])
def test_only_offloaded_state_stays_on_the_host(kind, is_offloaded):
    # The meta device stands in for a GPU.
    weight = torch.nn.Parameter(torch.ones(2, device="meta"))
    optimizer = kind([weight])
    entry = {"step": torch.tensor(1.0), "factors": [torch.ones(2)]}
    state = optimizer.state_dict() | {"state": {0: entry}}
    load_optimizer(optimizer, state, is_placed=lambda _: is_offloaded)

    assert optimizer.state[weight]["factors"][0].is_cpu == is_offloaded
    assert optimizer.state[weight]["step"].is_cpu
