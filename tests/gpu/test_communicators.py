"""The NCCL process group over torch's real NCCL backend. Two members share this process."""

import itertools
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import torch

from everstep.core.types import QuorumId, host_and_port
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl import NcclProcessGroup
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.collectives.store import HostedStore, connect_store
from everstep.replica_groups.engine.reductions.buckets import BUCKET_BYTES
from everstep.replica_groups.engine.reductions.module_buffers import (
    Broadcast,
    ModuleBuffers,
    buffers_of,
)
from everstep.settings.nccl_variables import NCCL_VARIABLES
from tests.gpu import EMULATED
from tests.support import fakegpu
from tests.support.waiting import wait_until

pytestmark = EMULATED

DEADLINE_S = 60.0
TIMEOUT_S = 10.0


class Pair:
    """Each member has the GPU with the number of its rank."""

    def __init__(self, store: HostedStore, threads: ThreadPoolExecutor) -> None:
        self._store = store
        self._threads = threads
        self.groups = [
            NcclProcessGroup(torch.device("cuda", rank), environ=os.environ) for rank in (0, 1)
        ]

    def membership(self, number: int, rank: int) -> Membership:
        store = self._store.address
        return Membership(
            quorum_id=QuorumId(1, number), rank=rank, size=2, store=store, timeout_s=TIMEOUT_S
        )

    def begin_to_configure(self, number: int, ranks: tuple[int, ...] = (0, 1)) -> list[Future]:
        return [
            self._threads.submit(self.groups[rank].configure, self.membership(number, rank))
            for rank in ranks
        ]

    def configure(self, number: int) -> None:
        for configuring in self.begin_to_configure(number):
            configuring.result(DEADLINE_S)

    def warm_up(self) -> None:
        for warming in [self._threads.submit(group.warm_up) for group in self.groups]:
            warming.result(DEADLINE_S)

    def reduce(self, values: torch.Tensor, op: ReduceOp = ReduceOp.SUM) -> torch.Tensor:
        """Both members bring `values`. Returns the result, which must be the same on both."""
        tensors = [values.to(f"cuda:{rank}") for rank in (0, 1)]
        works = [group.allreduce(t, op) for group, t in zip(self.groups, tensors, strict=True)]
        for work in works:
            work.wait()
        assert torch.equal(tensors[0].cpu(), tensors[1].cpu())
        return tensors[0].cpu()


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    for name, value in NCCL_VARIABLES.items():
        monkeypatch.setenv(name, value)
    with HostedStore() as store, ThreadPoolExecutor(2) as threads:
        pair = Pair(store, threads)
        with pair.groups[0], pair.groups[1]:
            pair.configure(1)
            yield pair


@pytest.mark.parametrize(
    "dtype",
    [
        *(torch.uint8, torch.int8, torch.int32, torch.int64, torch.bool),
        *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
        *(torch.complex64, torch.complex128),
    ],
    ids=str,
)
def test_members_connect_and_add_up(pair: Pair, dtype: torch.dtype) -> None:
    values = torch.arange(3).to(dtype)
    assert torch.equal(pair.reduce(values), values + values)


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: torch.ones(2, dtype=torch.int16, device="cuda:0"), "torch.int16"),
        (lambda: torch.ones(2, device="cuda:1"), "cuda:1.*set_device"),
        (lambda: torch.ones(2), "on cpu"),
        (lambda: torch.ones(4, device="cuda:0")[::2], "contiguous"),
    ],
    ids=["dtype", "other GPU", "CPU", "gaps"],
)
def test_a_tensor_that_nccl_cannot_reduce_is_the_scripts_mistake_and_no_lost_peer(
    pair: Pair, make, said: str
) -> None:
    with pytest.raises(ConfigError, match=said):
        pair.groups[0].allreduce(make())
    assert pair.reduce(torch.ones(1)).item() == 2.0


def test_no_reduction_holds_up_a_stream_of_the_script(pair: Pair) -> None:
    # torch has 32 streams of each priority. Scripts and FSDP use these two priorities.
    own = [torch.cuda.Stream(0, priority) for priority in (0, -1) for _ in range(32)]
    pair.configure(2)
    tensors = [torch.ones(1, device="cuda:0") for _ in range(40)]
    works = [pair.groups[0].allreduce(tensor) for tensor in tensors]
    held_up = [stream for stream in own if not stream.query()]
    works += [pair.groups[1].allreduce(tensor.new_ones(1, device="cuda:1")) for tensor in tensors]
    for work in works:
        work.wait()
    # torch's own NCCL backend takes one of them for its kernels.
    assert len(held_up) <= 1


def test_after_the_warm_up_no_reduction_has_connections_to_make(pair: Pair) -> None:
    pair.warm_up()
    before = fakegpu.algorithms_connected()
    pair.reduce(torch.ones(BUCKET_BYTES // 4))
    pair.reduce(torch.ones(1))
    assert fakegpu.algorithms_connected() == before


def test_a_warm_up_that_finds_the_memory_in_torchs_cache_succeeds_in_the_next_quorum(pair):
    for device in (0, 1):
        free_bytes, _ = torch.cuda.mem_get_info(device)
        torch.empty(free_bytes - (32 << 20), dtype=torch.uint8, device=device)
    with pytest.raises(PeerLost):
        pair.warm_up()
    pair.configure(2)
    pair.warm_up()


def test_nobody_holds_the_gil_while_it_asks_the_gpu_about_a_reduction_that_waits(pair):
    before = fakegpu.queries_with_gil()
    first = pair.groups[0].allreduce(torch.ones(1, device="cuda:0"))
    polls = itertools.count()

    def let_the_other_come_late():
        if next(polls) == 50:
            pair.groups[1].allreduce(torch.ones(1, device="cuda:1"))

    first.wait(let_the_other_come_late)
    assert fakegpu.queries_with_gil() == before


def test_a_new_communicator_is_built_while_the_old_one_is_still_being_aborted(pair: Pair) -> None:
    tensor = torch.ones(4, device="cuda:0")
    stuck = pair.groups[0].allreduce(tensor)
    with fakegpu.aborts_held():
        for group in pair.groups:
            group.abort(QuorumId(1, 1))
        wait_until(fakegpu.aborts_waiting, DEADLINE_S)
        first, second = pair.begin_to_configure(2)
        second.result(DEADLINE_S)
        # The old kernel may still write to the tensor, so its member must not proceed yet.
        assert not first.done()
    first.result(DEADLINE_S)
    assert stuck.is_completed()
    with pytest.raises(StepInterrupted):
        stuck.wait()
    assert pair.reduce(torch.ones(1)).item() == 2.0


def test_a_member_that_takes_the_id_and_never_connects_holds_nobody_up(pair: Pair) -> None:
    (waiting,) = pair.begin_to_configure(2, ranks=(0,))
    absent = pair.membership(2, rank=1)
    client = connect_store(
        host_and_port(absent.store), lambda: False, token=b"", key_prefix=absent.key_prefix
    )
    client.gather(absent.key_prefix + "nccl", absent.rank, absent.size, b"", DEADLINE_S)
    client.close()
    for group in pair.groups:
        group.abort(QuorumId(1, 2))
    with pytest.raises(StepInterrupted, match="was aborted"):
        waiting.result(DEADLINE_S)
    pair.configure(3)
    assert pair.reduce(torch.ones(1)).item() == 2.0


def test_a_broken_connection_is_a_lost_peer_and_the_members_meet_again(pair: Pair) -> None:
    fakegpu.break_connections()
    with pytest.raises(PeerLost):
        pair.reduce(torch.ones(1))
    for group in pair.groups:
        group.abort(QuorumId(1, 1))
    pair.configure(2)
    assert pair.reduce(torch.ones(1)).item() == 2.0


def test_members_take_the_first_ones_buffers_but_for_one_whose_shape_it_has_changed(
    pair: Pair,
) -> None:
    modules = [torch.nn.Module(), torch.nn.Module()]
    for rank, module in enumerate(modules):
        module.register_buffer("mask", torch.full((3,), rank == 0, device=f"cuda:{rank}"))
        module.register_buffer("cache", torch.full((5,), 10.0 + rank, device=f"cuda:{rank}"))
        module.register_buffer("count", torch.tensor(20 + rank, device=f"cuda:{rank}"))
    buffers = [ModuleBuffers(buffers_of(module)) for module in modules]
    modules[0].cache = torch.zeros(6, device="cuda:0")
    broadcasts = [
        Broadcast(own.snapshot(), lambda _, own=own: own is buffers[0], own.write)
        for own in buffers
    ]
    works = [own.issue(group, None) for own, group in zip(broadcasts, pair.groups, strict=True)]
    for own, work in zip(broadcasts, works, strict=True):
        work.wait()
        own.hand_over()
    assert [[buffer.tolist() for buffer in module.buffers()] for module in modules] == [
        [[True] * 3, [0.0] * 6, 20],
        [[True] * 3, [11.0] * 5, 20],
    ]
