"""Large buffers that no step writes are not copied, and the others are still restored."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import everstep as es
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, sgd

FROZEN_BYTES = 26 << 20


class Quantised(nn.Linear):
    def __init__(self):
        super().__init__(2, 1)
        self.register_buffer("frozen", torch.ones(FROZEN_BYTES, dtype=torch.int8))
        self.register_buffer("queue", torch.zeros(100_000))
        self.write = lambda net: None

    def forward(self, x):
        self.write(self)
        return super().forward(x) * self.frozen[0]


WRITES = {
    "in place": lambda net: net.queue.add_(1),
    "by data": lambda net: net.queue.data.add_(1),
    "anew": lambda net: setattr(net, "queue", net.queue + 1),
}


def wrap(manager, net):
    model = es.DistributedDataParallel(manager, net, broadcast_buffers=False)
    return model, es.Optimizer(manager, sgd(net))


class LargeBlocks(TorchDispatchMode):
    """Notes where the results of operations lie, if they are as large as the frozen buffer."""

    def __init__(self):
        self.addresses = set()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.nbytes >= FROZEN_BYTES:
            self.addresses.add(result.untyped_storage().data_ptr())
        return result


def counts_copies(manager, group):
    net = Quantised()
    net.write = WRITES["in place"]
    model, optimizer = wrap(manager, net)
    assert make_step(model, optimizer, torch.ones(2))
    with LargeBlocks() as blocks:
        assert make_step(model, optimizer, torch.ones(2))
        manager.evaluate([torch.ones(2)] * 2, model)
    return len(blocks.addresses - {net.frozen.data_ptr()})


def test_after_the_first_step_neither_a_step_nor_an_evaluation_copies_a_frozen_buffer():
    assert run_groups(1, counts_copies, on=Processes(ranks=2)) == [0, 0]


@pytest.mark.parametrize(
    ("way", "first_write", "aborts", "not_undone"),
    [
        *((way, 0, aborts, 0) for way in WRITES for aborts in ([0], [1, 3])),
        ("by data", 1, [0, 2], 0),
        ("in place", 1, [2], 0),
        ("anew", 1, [2], 0),
        ("in place", 1, [1, 3], 1),
        ("by data", 1, [2, 4], 1),
    ],
)
def test_an_abort_restores_a_large_buffer_or_says_once_that_it_could_not(
    caplog, way, first_write, aborts, not_undone
):
    net = Quantised()
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)
        for attempt in range(5):
            if attempt == first_write:
                net.write = WRITES[way]
            if attempt in aborts:
                manager.report_error(RuntimeError("a spike"))
            make_step(model, optimizer, torch.ones(2))
    assert net.queue[0] == len(set(range(first_write, 5)) - set(aborts)) + not_undone
    assert caplog.text.count("the buffer queue keeps") == not_undone
