"""A Checkpointer copies its state from an emulated GPU."""

import contextlib
import os

import pytest
import torch

import everstep as es
from everstep.replica_groups.checkpoints.host_copies import BLOCK_BYTES
from tests.gpu import EMULATED
from tests.replica_groups.checkpoints.slices import assert_equal, states_by_rank, train
from tests.support import fakegpu
from tests.support.kit.groups import Processes, run_groups

pytestmark = EMULATED


def test_training_waits_once_for_the_copy_and_may_then_change_the_state(tmp_path):
    wanted = {
        "odd": torch.arange(3, dtype=torch.uint8),
        "across blocks": torch.rand(BLOCK_BYTES // 4 + 5),
        "transposed": torch.rand(5, 7).bfloat16().t(),
        "scalar": torch.tensor(3.0, dtype=torch.float64),
        "empty": torch.empty(0, 3),
    }
    state = {name: tensor.cuda() for name, tensor in wanted.items()}
    with es.Manager() as manager:
        manager.register_state_dict_fn("own", state.update, lambda: state)
        es.Checkpointer(manager, tmp_path, every_steps=1)
        manager.start_step()
        assert manager.should_commit()
        with fakegpu.host_waits() as waits:
            manager.start_step()
        for tensor in state.values():
            tensor.zero_()
    # The host would wait for each copy into memory that is not pinned.
    assert len(waits) <= 1, waits
    with es.Manager() as manager:
        manager.register_state_dict_fn("own", state.update, lambda: state)
        es.Checkpointer(manager, tmp_path)
        manager.start_step()
    assert_equal({name: tensor.cpu() for name, tensor in state.items()}, wanted)


class NoMemoryForChecksums(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.mul and args[0].is_cuda and args[0].dtype == torch.int32:
            raise torch.OutOfMemoryError
        return function(*args, **(kwargs or {}))


def train_on_gpu(_, group, folder, full_gpu):
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    memory = NoMemoryForChecksums() if rank == full_gpu else contextlib.nullcontext()
    with es.Manager(backend="nccl") as manager, memory:
        return train(manager, group, folder, device="cuda")


@pytest.mark.parametrize("full_gpu", [None, 1])
def test_each_of_two_gpus_saves_half_of_the_state_and_what_is_its_own(tmp_path, full_gpu):
    def run():
        on = Processes(ranks=2, has_manager=False)
        return run_groups(1, train_on_gpu, tmp_path, full_gpu, on=on)

    states = run()
    assert states_by_rank(tmp_path) == pytest.approx([0.5, 0.5], abs=0.05)
    assert_equal(run(), states)
