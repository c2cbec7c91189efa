"""A native loop's variables return to their devices, and keep their memory (emulated)."""

import copy

import torch

import everstep as es
from tests.gpu import EMULATED
from tests.support.kit.loop import make_step, wrap

pytestmark = EMULATED


def test_found_tensors_are_restored_on_their_devices_and_in_place(tmp_path):
    def train(steps):
        with es.Manager(backend="nccl") as manager:
            net = torch.nn.Linear(4, 1, device="cuda")
            model, optimizer = wrap(manager, net)
            es.Checkpointer(manager, tmp_path)
            average = copy.deepcopy(net).requires_grad_(False)
            average.bias.zero_()
            total, on_host, history = torch.zeros((), device="cuda"), torch.zeros(()), []
            addresses = (total.data_ptr(), average.bias.data_ptr())
            for _ in manager.steps(steps):
                make_step(model, optimizer, torch.ones(2, 4, device="cuda"))
                average.bias += 1
                total += 1
                on_host += 1
                history.append(total.clone())
        assert (total.data_ptr(), average.bias.data_ptr()) == addresses
        return [(it.item(), it.is_cuda) for it in (average.bias, total, on_host, history[0])]

    train(3)

    assert train(5) == [(5, True), (5, True), (5, False), (1, True)]
