"""A save waits for its GPU once, and a restore takes no GPU memory for the host's state (emulated)."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

from everstep.memory.nodes.buffers import Buffer
from everstep.memory.state_files import StateView
from everstep.state.checksums import tensor_checksums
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


def test_a_save_waits_once_and_its_memory_is_pinned_until_the_file_is_closed(buffers):
    assert waits_of_a_correct_copy(buffers) == 1
    memory = torch.frombuffer(buffers[0].data, dtype=torch.uint8)
    assert memory.is_pinned()
    buffers[0].close()
    assert not memory.is_pinned()
    assert waits_of_a_correct_copy(buffers) == 1


def test_a_save_works_without_pinning_and_leaves_no_cuda_error_behind(buffers, caplog):
    fakegpu.take_last_error()
    with fakegpu.pinning_refused():
        buffers[1].resize(1)
        buffers[1].pin(torch.device("cuda:0"))
        assert fakegpu.take_last_error() == 0
        assert waits_of_a_correct_copy(buffers) >= TENSORS
    assert caplog.text.count("cannot be pinned") == 1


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
