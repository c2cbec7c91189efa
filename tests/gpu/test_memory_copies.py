"""A save waits for its GPU once, and a restore takes no GPU memory for the host's state (emulated)."""

import copy
import mmap

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

from everstep.memory.loaded_tensors import LoadedTensors
from everstep.memory.nodes import pinning
from everstep.memory.nodes.buffers import Buffer, HeldFile
from everstep.memory.nodes.upload import Upload
from everstep.memory.state_files import StateView, read_state
from everstep.state.checksums import tensor_checksums
from everstep.state.nested import tensors_in
from tests.gpu import EMULATED
from tests.memory.states import load, saved
from tests.support import fakegpu

pytestmark = EMULATED

TENSORS = 8


@pytest.fixture
def buffers():
    buffers = Buffer(), Buffer()
    yield buffers
    for buffer in buffers:
        buffer.close()
    pinning.unpin_retired()


def waits_of_a_correct_copy(buffers):
    tensors = [torch.zeros(1000, device="cuda") for _ in range(TENSORS)]
    live = StateView({"tensors": tensors}, b"", set())
    torch.cuda._sleep(200_000_000)
    for tensor in tensors:
        tensor.fill_(7)
    with fakegpu.host_waits() as waits:
        live.copy(*buffers, 0, 1)
    assert set(buffers[0].data[: 4000 * TENSORS].cast("f")) == {7}
    return len(waits)


def test_a_save_waits_once_and_a_closed_file_is_unpinned_between_two_steps(buffers):
    assert waits_of_a_correct_copy(buffers) == 1
    memory = torch.frombuffer(buffers[0].data, dtype=torch.uint8)
    buffers[0].close()
    assert memory.is_pinned()
    assert pinning.retired_bytes() >= len(memory)
    pinning.unpin_retired()
    assert not memory.is_pinned()
    assert waits_of_a_correct_copy(buffers) == 1


def test_a_save_works_without_pinning_and_leaves_no_cuda_error_behind(buffers, caplog):
    fakegpu.take_last_error()
    with fakegpu.pinning_refused():
        assert waits_of_a_correct_copy(buffers) >= TENSORS
        assert fakegpu.take_last_error() == 0
    assert caplog.text.count("cannot be pinned") == 1


def large_state(seed):
    """The first tensor spans three pieces, and the second begins within a piece."""
    sizes = [2 * pinning.PIECE_BYTES + 4000, pinning.PIECE_BYTES, *[1 << 15] * TENSORS]
    return {"tensors": [torch.arange(seed, seed + it // 4, device="cuda").int() for it in sizes]}


@pytest.mark.parametrize("is_another_load_coming", [False, True])
def test_a_load_waits_once_needs_no_memory_and_leaves_nothing_pinned(
    buffers, is_another_load_coming
):
    first, second = large_state(1), large_state(2)
    StateView(first, b"", set()).copy(*buffers, 0, 1)
    file = HeldFile(buffers[0].descriptor, buffers[0].contents())
    loaded = LoadedTensors()
    loaded.is_another_load_coming = is_another_load_coming
    tensor_checksums({"": first["tensors"][-1]})
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()

    with fakegpu.host_waits() as waits, fakegpu.pinnings() as calls:
        upload = Upload(lambda _: file.map(mmap.MAP_SHARED))
        state = read_state([file.map()], second, (), loaded=loaded, upload=upload)

    assert len(waits) == 1
    assert [it.size > 0 for it in calls] == [True] * 4 + [False] * 4
    # The checksums need 32 MiB, whatever the size of the state.
    assert torch.cuda.max_memory_allocated() - before < (40 << 20 if is_another_load_coming else 1)
    assert all(map(torch.equal, second["tensors"], first["tensors"], strict=True))
    for tensor in state["tensors"]:
        tensor.zero_()
    assert buffers[0].contents() == file.contents


def test_an_empty_shard_has_a_checksum():
    on_gpu, on_cpu = ({"shard": torch.empty(0, 4, device=it)} for it in ("cuda", "cpu"))
    assert tensor_checksums(on_gpu) == tensor_checksums(on_cpu)


def gpu_bytes_to_load(files, objects):
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    load(files, objects)
    return torch.cuda.max_memory_allocated() - before


def test_fsdp2s_offloaded_state_is_restored_on_the_host():
    def make():
        model = fully_shard(nn.Linear(64, 64), offload_policy=CPUOffloadPolicy())
        return {"model": model, "optimizer": torch.optim.Adam(model.parameters())}

    def train(model, optimizer):
        loss = model(torch.ones(64, device="cuda")).square().sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss.item()

    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    try:
        first, second = make(), make()
        train(**first)
        assert gpu_bytes_to_load(saved(first), second) == 0
        assert [train(**second) for _ in range(2)] == [train(**first) for _ in range(2)]
    finally:
        dist.destroy_process_group()


def test_an_optimizers_own_offloaded_state_stays_on_the_host():
    weight = torch.ones(1000, device="cuda")
    first, second = (torch.optim.SGD([weight]) for _ in range(2))
    first.state[weight]["momentum"] = torch.ones(1000)

    assert gpu_bytes_to_load(saved({"optimizer": first}), {"optimizer": second}) == 0
    assert torch.equal(second.state[weight]["momentum"], torch.ones(1000))


class Average:
    def __init__(self, value):
        self.shadow = [torch.full((100,), value, device="cuda")]

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, state):
        self.shadow = copy.deepcopy(state["shadow"])


class CopyingAdam(torch.optim.Adam):
    def load_state_dict(self, state):
        super().load_state_dict(copy.deepcopy(state))


@pytest.mark.parametrize("kind", [torch.optim.Adam, CopyingAdam])
def test_a_load_keeps_every_address_that_a_graph_may_hold(kind):
    def make(steps):
        model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)).cuda()
        rate = torch.tensor(0.1 * steps, device="cuda")
        optimizer = kind(model.parameters(), rate, capturable=True)
        for _ in range(steps):
            model(torch.randn(4, 8, device="cuda")).square().sum().backward()
            optimizer.step()
        return {"model": model, "optimizer": optimizer, "average": Average(float(steps))}

    def tensors_of(objects):
        return list(tensors_in([it.state_dict() for it in objects.values()]))

    first, second = make(2), make(1)
    held = [it.detach() for it in tensors_of(second)]
    load(saved(first), second)

    assert [it.data_ptr() for it in tensors_of(second)] == [it.data_ptr() for it in held]
    assert all(map(torch.equal, held, tensors_of(first), strict=True))


def test_a_loaded_copy_stays_where_it_is_if_another_tensor_shares_it():
    class WithView(Average):
        def load_state_dict(self, state):
            super().load_state_dict(state)
            self.first = self.shadow[0][:1]

    average = WithView(0.0)
    load(saved({"average": WithView(1.0)}), {"average": average})
    average.first += 1
    assert average.shadow[0][:2].tolist() == [2.0, 1.0]
