"""A loop that updates the weights without an optimizer's step says so with `memory.step()`."""

import pytest
import torch

import everstep as es
from everstep.memory.live_state import GRADIENTS, LiveState
from everstep.memory.unseen_updates import UnseenUpdates
from everstep.state.objects import Objects
from tests.memory.states import load, saved

SOAK = pytest.mark.soak
# The function stands for a graph. It holds the tensors' memory, and changes no version counter.
REPLAYS = """
    t = Tiny(directory="resume")
    momentum = torch.zeros(8192)
    weights, moments = t.model.weight.detach().numpy(), momentum.numpy()
    def replay():
        moments[:] += 1
        weights[:] += moments
    t.memory.step()
    for step in t.memory.{loop}(12):
        wait_for_save(t.memory)
        replay()
        {call}
        say("ran", step + 1)
        if step == 6 and RANK == 0 and once("kill"): die()
    t.finish()
"""


@pytest.mark.parametrize(("loop", "ranks"), [("steps", 1), pytest.param("epochs", 2, marks=SOAK)])
def test_unseen_updates_end_a_new_training_and_with_the_call_it_resumes(job, loop, ranks):
    options = f"--max-restarts 1 --nproc-per-node {ranks}"
    barrier = "; dist.barrier()" * (ranks > 1)
    refused = job(REPLAYS.format(loop=loop, call=f"pass{barrier}"), options=options).wait(90)
    assert refused.steps == [1, 2, 3]
    assert "Call memory.step() after each update" in refused.log

    source = REPLAYS.format(loop=loop, call=f"t.memory.step(); t.memory.step(){barrier}")
    run = job(source, options=options).wait()
    assert run.steps == [1, 2, 3, 4, 5, 6, 7, 7, 8, 9, 10, 11, 12]
    assert run.said("weight") == ["78.0"]
    assert "WARNING the" not in run.log


@SOAK
def test_the_call_in_a_later_loop_without_checkpoints_is_refused(job):
    source = """
        t = Tiny(directory="resume")
        for _ in t.memory.steps(3): t.memory.step()
        t.memory.step()
        say("between", "loops")
        for _ in t.memory.steps(3): t.memory.step()
    """
    refused = job(source).wait(90)
    assert refused.said("between") == ["loops"]
    assert "trains in a second loop" in refused.log


def test_the_call_does_nothing_under_another_launcher():
    memory = es.MemoryCheckpointer({"model": torch.nn.Linear(2, 2)})
    assert [memory.step() for _ in memory.steps(2)] == [None, None]


def network():
    torch.manual_seed(0)
    layers = torch.nn.Linear(8, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 1)
    return torch.nn.Sequential(*layers)


def iterations_until_noticed(objects, iterate):
    watch = UnseenUpdates(Objects(objects))
    for iteration in range(1, 10):
        watch.begin_iteration()
        iterate(iteration, watch)
        if watch.end_iteration():
            return iteration
    return None


@torch.no_grad()
def update(parameters, size=1e-3):
    for parameter in parameters:
        parameter.add_(torch.randn_like(parameter), alpha=size)


@torch.no_grad()
def perturb_and_undo(model):
    for parameter in model.parameters():
        noise = 0.01 * parameter * torch.randn_like(parameter)
        parameter.add_(noise).sub_(noise)


LOOPS = {
    "updates by hand": (lambda model, *_: update(model.parameters()), 3),
    "fills a buffer, and then updates": (
        lambda model, i, _: i > 4 and update(model.parameters()),
        7,
    ),
    "captures its step after a warmup": (
        lambda model, i, watch: (
            i <= 3 and watch.note_step(is_captured=i == 3),
            update(model.parameters()),
        ),
        6,
    ),
    "accumulates, which changes buffers": (
        lambda model, *_: model(torch.randn(4, 8)).sum().backward(),
        None,
    ),
    "initializes from its first batches": (
        lambda model, i, _: i < 3 and update(model.parameters()),
        None,
    ),
    "calibrates one layer": (lambda model, *_: update(model[0].parameters()), None),
    "perturbs and takes that back": (lambda model, *_: perturb_and_undo(model), None),
    "has made a step": (
        lambda model, i, watch: (
            i == 1 and watch.note_step(is_captured=False),
            update(model.parameters()),
        ),
        None,
    ),
}


@pytest.mark.parametrize("name", LOOPS)
def test_only_a_loop_that_trains_is_noticed(name):
    model = network()
    iterate, expected = LOOPS[name]
    noticed = iterations_until_noticed({"model": model}, lambda *args: iterate(model, *args))
    assert noticed == expected


def test_updates_of_tensors_in_a_dict_are_noticed():
    weights = {"w": torch.ones(4, requires_grad=True), "count": 0}
    assert iterations_until_noticed({"weights": weights}, lambda *_: update([weights["w"]])) == 3


def test_views_that_fill_a_buffer_keep_their_addresses():
    def moments(value):
        return dict(zip("mv", torch.full((8,), value).split(4), strict=True))

    current = moments(0.0)
    held = dict(current)
    load(saved({"moments": moments(1.0)}), {"moments": current})
    assert all(current[name] is it and it.eq(1).all() for name, it in held.items())


@pytest.mark.parametrize("gradient", [None, torch.ones(2)])
def test_a_gradient_keeps_its_address(gradient):
    weight = torch.zeros(2, requires_grad=True)
    weight.grad = held = torch.full((2,), 7.0)
    live = LiveState(Objects({"optimizer": torch.optim.SGD([weight])}))
    live.optimizers.restore_gradients({"optimizer": {0: gradient}})
    assert weight.grad is held
    assert held.tolist() == [float(gradient is not None)] * 2


def test_after_the_call_gradients_are_still_saved():
    weight = torch.zeros(2, requires_grad=True)
    weight.grad = torch.ones(2)
    live = LiveState(Objects({"optimizer": torch.optim.SGD([weight])}))
    live.optimizers.note_own_step()
    assert live.read()[GRADIENTS]["optimizer"][0] is weight.grad
