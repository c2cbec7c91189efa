"""A group that rejoins within an epoch is not evicted while Everstep copies its registered objects."""

import contextlib
import threading

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader

import everstep as es
from everstep.core.lighthouse.state.progress import NEWCOMER_S
from everstep.core.types import STEPS_ENOUGH
from tests.support.kit.groups import DEADLINE_S
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin

AVERAGE_SHAPE = (7, 11)


class SlowMemory(TorchFunctionMode):
    """Makes one kind of copy of the average take seconds, as that of a large model does."""

    def __init__(self, slow_function, other_has_stepped):
        super().__init__()
        self._slow_function = slow_function
        self._other_has_stepped = other_has_stepped
        self.was_left_behind = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is self._slow_function and args[0].shape == AVERAGE_SHAPE:
            self._other_has_stepped.clear()
            self.was_left_behind.append(self._other_has_stepped.wait(4 * NEWCOMER_S))
        return function(*args, **(kwargs or {}))


@pytest.mark.parametrize(
    "function",
    [torch.Tensor.to, pytest.param(torch.Tensor.copy_, marks=pytest.mark.soak)],
    ids=["to the host", "back"],
)
def test_the_others_wait_for_a_slow_copy(function):
    has_stepped = threading.Event()
    memory = SlowMemory(function, has_stepped)

    def loop(run):
        manager = run.manager
        average = {"weights": torch.zeros(AVERAGE_SHAPE)}
        manager.register_state_dict_fn("average", average.update, lambda: average)
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        dataset = range(1_000_000)
        sampler = es.DistributedSampler(manager, dataset, batch_size=1)
        loader = DataLoader(dataset, batch_sampler=sampler)
        if run.has_rejoined:
            assert has_stepped.wait(DEADLINE_S)
        with memory if run.has_rejoined else contextlib.nullcontext():
            for _ in sampler.epochs(1):
                for _ in sampler.batches(loader):
                    result = run.note(make_step(model, optimizer, run.batch(2, 4)))
                    # The lighthouse checks newcomers only once it knows the others' step time.
                    if result.step > STEPS_ENOUGH:
                        has_stepped.set()
                    if result.step >= run.end:
                        return

    with_a_rejoin(loop, join="wait")
    assert memory.was_left_behind == [False]
