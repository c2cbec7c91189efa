"""The NCCL process group: on GPUs where there are any; its own logic everywhere, over a stand-in for torch's NCCL."""

import contextlib
import os
import threading
import types
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch

from everstep.core.types import QuorumId
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.inprocess.connections import Connections
from everstep.replica_groups.collectives import nccl
from everstep.replica_groups.collectives.by_device import ProcessGroupByDevice
from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl_gpu import Gpu
from everstep.replica_groups.collectives.nccl_group import NcclGroup
from everstep.replica_groups.collectives.process_group import ReduceOp, Work, nothing
from everstep.replica_groups.collectives.quorum_group import PENDING_MAX
from everstep.replica_groups.collectives.rebuilt import RebuiltProcessGroup
from everstep.replica_groups.collectives.store import HostedStore
from everstep.settings import nccl_variables
from everstep.torch_private.backends import TorchNccl
from tests.support.local_group import LocalProcessGroup
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 20.0
QUIET = nccl_variables.NCCL_VARIABLES
BENCH = Path(__file__).parents[3] / "bench"
GPU_ERROR = "CUDA error: an illegal memory access was encountered"
HAS_NCCL = torch.cuda.is_available() and torch.distributed.is_nccl_available()


@pytest.fixture
def store() -> Iterator[HostedStore]:
    with HostedStore() as hosted:
        yield hosted


# ---- settings


def test_asking_for_nccl_where_it_cannot_work_says_what_to_do() -> None:
    with pytest.raises(ConfigError, match=r"nccl was requested, .* gloo$"):
        nccl.NcclProcessGroup(torch.device("cuda" if not HAS_NCCL else "cpu"), environ=QUIET)


def test_debugging_aids_that_end_the_process_with_a_peer_are_refused() -> None:
    nccl.check_environment(QUIET)
    with pytest.raises(ConfigError, match=r"TORCH_NCCL_BLOCKING_WAIT=1 makes .* unset it"):
        nccl.check_environment(QUIET | {"TORCH_NCCL_BLOCKING_WAIT": "1"})


def test_a_replica_group_keeps_torchs_flight_recorder() -> None:
    assert "TORCH_FR_BUFFER_SIZE" not in nccl_variables.with_nccl_variables({})


@pytest.mark.parametrize(("given", "used"), [("0", "0"), ("1", "3"), ("2", "3"), ("3", "3")])
def test_torchs_watchdog_never_aborts_a_group_that_the_script_has_made(given, used):
    name = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    assert nccl_variables.with_nccl_variables({name: given})[name] == used


# ---- a stand-in for torch's NCCL

ID_KEY = "everstep/nccl_storekey_0"


class StandInWork:
    """Ends when every member has brought its tensor, or with its communicator."""

    def __init__(self, communicator: StandIn, brought: dict[int, torch.Tensor]) -> None:
        self._communicator = communicator
        self._brought = brought

    def has_ended(self) -> bool:
        """On the GPU."""
        if self._communicator.has_gpu_failed:
            raise RuntimeError(GPU_ERROR)
        return (
            len(self._brought) == self._communicator.size or self._communicator.is_aborted.is_set()
        )

    def wait(self, timeout: object = None) -> bool:
        return True


class StandIn:
    """Reduces when the last member has come, as NCCL's kernels do; an abort leaves rubbish, as NCCL's may."""

    # By the id that rank 0 made: each operation's tensors, by rank.
    operations: ClassVar[dict[bytes, list[dict[int, torch.Tensor]]]] = {}
    lock = threading.Lock()

    def __init__(self, rank: int, size: int) -> None:
        self.rank, self.size = rank, size
        self.store: Any = torch.distributed.HashStore()  # type: ignore[attr-defined]  # documented, not in __all__
        self.is_aborted = threading.Event()
        self.has_error = False  # as when NCCL finds that a peer's connection has ended
        self.has_gpu_failed = False
        self._issued: list[tuple[StandInWork, torch.Tensor]] = []

    def eager_connect_single_device(self, device: torch.device) -> None:
        if self.rank == 0:
            with self.lock:
                self.store.set(ID_KEY, f"id {len(self.operations)}")
                self.operations[self.store.get(ID_KEY)] = []
        assert self.store.check([ID_KEY]), "this rank connects before it knows the id"

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> StandInWork:
        (tensor,) = tensors
        with self.lock:
            all_ = self.operations[self.store.get(ID_KEY)]
            while len(all_) <= len(self._issued):
                all_.append({})
            brought = all_[len(self._issued)]
            if len(brought) == self.size - 1:
                total = torch.stack([*brought.values(), tensor]).sum(0)
                for each in (*brought.values(), tensor):
                    each.copy_(total)
            brought[self.rank] = tensor
        work = StandInWork(self, brought)
        self._issued.append((work, tensor))
        return work

    def get_error(self):
        return types.SimpleNamespace(name="COMM_ERROR" if self.has_error else "SUCCESS")

    def abort(self) -> None:
        """The neighbours' kernels end too, as if every member had brought its tensor."""
        with self.lock:
            for work, _ in self._issued:
                brought = work._brought
                if len(brought) < self.size:
                    for tensor in brought.values():
                        tensor.fill_(-1.0)
                    brought.update({rank: torch.zeros(1) for rank in range(self.size)})
        self.is_aborted.set()


class Party:
    """Members in one process, each on a thread of its own, over stand-ins."""

    def __init__(self, count: int, store: HostedStore) -> None:
        self._store = store.address
        self.stand_ins: list[StandIn] = []
        # It is called when an operation has been started, and its group has not noted it yet.
        self.after_start: Callable[[], object] = nothing
        self.is_cache_full = False
        self.has_gpu_failed = False
        gpu = Gpu(
            device=torch.device("cpu"),
            new_nccl=self._make,
            new_stream=self._new_stream,
            select=contextlib.nullcontext,
            end_of=self._end_of,
            free_cache=self._free_cache,
        )
        self._hosts: dict[RebuiltProcessGroup, GlooProcessGroup] = {}
        self.groups = [self._new_member(gpu) for _ in range(count)]
        self._threads = [ThreadPoolExecutor(1) for _ in range(count)]

    def _new_member(self, gpu: Gpu) -> RebuiltProcessGroup:
        host = GlooProcessGroup()

        def new_group(membership: Membership) -> NcclGroup:
            """A test that does not configure the host first has the members meet in the store."""
            is_beside = host.membership == membership and membership.size > 1
            return NcclGroup(membership, gpu, host.wires if is_beside else None)

        group = RebuiltProcessGroup(new_group, nccl.HELPER_NAME)
        self._hosts[group] = host
        return group

    def _make(self, rank: int, size: int, timeout_s: float) -> tuple[TorchNccl, Any]:
        if self.is_cache_full:
            raise RuntimeError("NCCL error: Cuda failure 2 'out of memory'")
        stand_in = StandIn(rank, size)
        self.stand_ins.append(stand_in)
        return stand_in, stand_in.store

    def _new_stream(self, device: torch.device) -> Any:
        if self.has_gpu_failed:
            raise RuntimeError(GPU_ERROR)
        return torch.Stream(device)

    def _connect(self, group: RebuiltProcessGroup, membership: Membership) -> None:
        self._hosts[group].configure(membership)
        group.configure(membership)
        if membership.size > 1:
            group._current.confirm_results()

    def _free_cache(self, _device: torch.device) -> None:
        self.is_cache_full = False

    def _end_of(self, work: Any, _stream: object) -> Callable[[], bool]:
        self.after_start()
        return work.has_ended

    def begin(self, member: int, order: Callable[..., Any], *args: Any) -> Future[Any]:
        """`order(group, *args)` on the member's own thread."""
        return self._threads[member].submit(order, self.groups[member], *args)

    def do(self, member: int, order: Callable[..., Any], *args: Any) -> Any:
        return self.begin(member, order, *args).result(DEADLINE_S)

    def do_all(self, order: Callable[..., Any], *args: Any) -> list[Any]:
        begun = [self.begin(member, order, *args) for member in range(len(self.groups))]
        return [each.result(DEADLINE_S) for each in begun]

    def configure(self, seq: int, members: list[int], timeout_s: float = DEADLINE_S) -> None:
        begun = [
            self.begin(
                member,
                self._connect,
                self.membership(seq, rank, len(members), timeout_s),
            )
            for rank, member in enumerate(members)
        ]
        for each in begun:
            each.result(DEADLINE_S)

    def membership(
        self, seq: int, rank: int, size: int, timeout_s: float = DEADLINE_S
    ) -> Membership:
        return Membership(
            quorum_id=QuorumId(1, seq), rank=rank, size=size, store=self._store, timeout_s=timeout_s
        )

    def close(self) -> None:
        for group in (*self.groups, *self._hosts.values()):
            group.close()
        for executor in self._threads:
            executor.shutdown()
        for thread in threading.enumerate():
            if thread.name == nccl.HELPER_NAME:
                thread.join(DEADLINE_S)


@pytest.fixture
def party(store: HostedStore) -> Iterator[Callable[..., Party]]:
    made: list[Party] = []

    def make(count: int) -> Party:
        made.append(Party(count, store))
        return made[-1]

    yield make
    for each in made:
        each.close()
    StandIn.operations.clear()


def issued(group: RebuiltProcessGroup, tensor: torch.Tensor) -> Work:
    return group.allreduce(tensor)


def reduced(group: RebuiltProcessGroup) -> list[float]:
    tensor = torch.ones(2)
    group.allreduce(tensor).wait()
    return list(tensor.tolist())


def awaited(_: RebuiltProcessGroup, work: Work) -> None:
    work.wait()


def test_members_pass_the_id_on_then_sum_and_gather(party: Callable[..., Party]) -> None:
    members = party(3)
    members.configure(1, [0, 1, 2])
    assert members.do_all(reduced) == [[3.0, 3.0]] * 3


def test_a_build_that_lacks_memory_says_so_and_frees_torchs_cache_for_the_next(party, caplog):
    members = party(2)
    members.is_cache_full = True
    with pytest.raises(PeerLost):
        members.do(0, RebuiltProcessGroup.configure, members.membership(1, rank=0, size=2))
    assert "NCCL could not connect: NCCL error: Cuda failure 2 'out of memory'" in caplog.text
    members.configure(2, [0, 1])
    assert members.do_all(reduced) == [[2.0, 2.0]] * 2


def test_after_an_abort_in_the_middle_of_an_allreduce_the_survivors_form_a_group(
    party: Callable[..., Party],
) -> None:
    members = party(3)
    members.configure(1, [0, 1, 2])
    stuck = [members.begin(member, reduced) for member in (0, 1)]  # the third never comes
    for group in members.groups[:2]:
        group.abort(QuorumId(1, 1))
    for order in stuck:
        with pytest.raises(StepInterrupted):
            order.result(DEADLINE_S)
    members.configure(2, [0, 1])
    assert [order.result(DEADLINE_S) for order in [members.begin(m, reduced) for m in (0, 1)]] == [
        [2.0, 2.0]
    ] * 2


def test_what_was_confirmed_before_the_abort_is_kept_and_nothing_else_is_believed(
    party: Callable[..., Party],
) -> None:
    members = party(2)
    members.configure(1, [0, 1])
    first, second = torch.ones(2), torch.ones(2)
    works = [members.do(0, issued, tensor) for tensor in (first, second)]
    assert members.do(1, reduced) == [2.0, 2.0]
    wait_until(works[0].is_completed)
    members.groups[0].abort(QuorumId(1, 1))
    members.do(0, awaited, works[0])
    assert first.tolist() == [2.0, 2.0]
    with pytest.raises(StepInterrupted):
        members.do(0, awaited, works[1])
    with pytest.raises(StepInterrupted):
        members.do(0, reduced)


@pytest.mark.parametrize("how", ["a notice", "the end of the script", "a timeout"])
def test_a_kernel_that_a_neighbours_abort_has_ended_is_not_believed(party, how):
    members = party(3)
    members.configure(1, [0, 1, 2], timeout_s=3.0 if how == "a timeout" else DEADLINE_S)
    tensor = torch.ones(2)
    # The third member never comes, and the second one hears of nothing.
    aborted = members.do(0, issued, torch.ones(2))
    work = members.do(1, issued, tensor)
    if how == "a notice":
        members.groups[0].abort(QuorumId(1, 1))
    elif how == "the end of the script":
        members.groups[0].close()
    else:
        with pytest.raises(PeerLost, match="a collective timed out"):
            aborted.wait()
    wait_until(lambda: tensor.tolist() == [-1.0, -1.0], what="the abort has left rubbish")
    with pytest.raises(PeerLost):
        work.wait()


def test_no_result_counts_once_the_scripts_own_groups_are_to_be_aborted(party):
    members = party(2)
    members.configure(1, [0, 1])
    first = members.do(0, issued, torch.ones(2))
    connections = Connections()
    connections.cut_collectives()
    connections.close_cut_connections()
    with pytest.raises(StepInterrupted):
        members.do(1, reduced)
    with pytest.raises(StepInterrupted):
        first.wait()


def test_a_member_that_waits_for_its_results_later_holds_nobody_up(party):
    members = party(5)
    members.configure(1, [0, 1, 2, 3, 4])
    count = PENDING_MAX + 10
    tensors = [torch.ones(2) for _ in range(count)]
    works = [members.do(0, issued, tensor) for tensor in tensors]
    for _ in range(count):
        for order in [members.begin(member, reduced) for member in (1, 2, 3, 4)]:
            assert order.result(DEADLINE_S) == [5.0, 5.0]
    works[-1].wait()
    assert torch.stack(tensors).unique().tolist() == [5.0]


def test_an_error_of_the_members_own_gpu_is_no_lost_peer(party):
    members = party(2)
    members.configure(1, [0, 1])
    work = members.do(0, issued, torch.ones(2))
    (mine,) = [stand_in for stand_in in members.stand_ins if stand_in.rank == 0]
    mine.has_gpu_failed = members.has_gpu_failed = True
    with pytest.raises(RuntimeError, match=GPU_ERROR):
        work.wait()
    with pytest.raises(RuntimeError, match=GPU_ERROR):
        members.do(0, RebuiltProcessGroup.configure, members.membership(2, rank=0, size=2))


def test_an_operation_that_is_issued_as_the_abort_begins_is_not_believed(
    party: Callable[..., Party],
) -> None:
    members = party(2)
    members.configure(1, [0, 1])
    (mine,) = [stand_in for stand_in in members.stand_ins if stand_in.rank == 0]

    def abort() -> None:
        members.groups[0].abort(QuorumId(1, 1))
        assert mine.is_aborted.wait(DEADLINE_S)

    members.after_start = abort
    with pytest.raises(StepInterrupted, match="was aborted"):
        members.do(0, reduced)


def test_an_error_of_nccl_is_the_loss_of_a_peer(party: Callable[..., Party]) -> None:
    members = party(2)
    members.configure(1, [0, 1])
    work = members.do(0, issued, torch.ones(2))
    assert not work.is_completed()
    (mine,) = [stand_in for stand_in in members.stand_ins if stand_in.rank == 0]
    mine.has_error = True
    with pytest.raises(PeerLost, match=r"quorum 1\.1: NCCL reported an error") as lost:
        work.wait()
    assert lost.value.peer == 1
    with pytest.raises(PeerLost):
        members.do(0, reduced)


def test_a_collective_that_outlives_its_timeout_aborts_the_group(
    party: Callable[..., Party],
) -> None:
    members = party(2)
    members.configure(1, [0, 1], timeout_s=0.5)
    with pytest.raises(PeerLost, match="a collective timed out"):
        members.do(0, reduced)


def test_a_build_that_waits_for_a_member_ends_when_it_is_aborted(
    party: Callable[..., Party],
) -> None:
    members = party(2)
    waiting = members.begin(0, RebuiltProcessGroup.configure, members.membership(1, 0, 2))
    wait_until(lambda: members.stand_ins, what="the first member has made its communicator")
    members.groups[0].abort(QuorumId(1, 1))
    with pytest.raises(StepInterrupted):
        waiting.result(DEADLINE_S)
    wait_until(members.stand_ins[0].is_aborted.is_set, what="what was half built is aborted")
    members.configure(2, [0, 1])


def test_a_group_of_one_is_the_identity_without_nccl(party: Callable[..., Party]) -> None:
    members = party(1)
    members.configure(1, [0])
    assert members.do(0, reduced) == [1.0, 1.0]
    assert members.stand_ins == []


def test_close_returns_only_when_torchs_group_is_freed(party):
    """A thread that is still in torch's destructor when Python exits aborts the process."""
    members = party(2)
    members.configure(1, [0, 1])
    has_closed, order = threading.Event(), []

    def free():
        has_closed.wait(0.2)
        order.append("freed")

    (stand_in,) = (each for each in members.stand_ins if each.rank == 0)
    stand_in._issued.clear()  # its works refer back to it
    weakref.finalize(stand_in, free)
    members.stand_ins.clear()
    del stand_in
    members.groups[0].close()
    order.append("closed")
    has_closed.set()
    assert order == ["freed", "closed"]


def test_cpu_tensors_travel_over_the_group_for_the_cpu() -> None:
    with ProcessGroupByDevice(GlooProcessGroup(), LocalProcessGroup()) as group:
        group.configure(Membership(quorum_id=QuorumId(1, 1), rank=0, size=1))
        assert (group.quorum_id, group.rank, group.size) == (QuorumId(1, 1), 0, 1)
        tensor = torch.tensor([1.0])
        group.allreduce(tensor, ReduceOp.MAX).wait()
        group.abort(QuorumId(1, 1))
        with pytest.raises(StepInterrupted):
            group.allreduce(tensor)


# ---- on a GPU, which the members may share

MEMBER = """
import os, sys, threading, time
import devices
devices.backend("cuda")
import torch
from everstep.replica_groups.collectives.nccl import NcclProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.core.types import QuorumId
from everstep.errors import StepInterrupted

rank, size, store = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
device = torch.device("cuda", rank % torch.cuda.device_count())
torch.cuda.set_device(device)

def reduce():
    tensor = torch.full((1 << 20,), float(rank + 1), device=device)
    group.allreduce(tensor).wait()
    return tensor.unique().tolist()

def helpers():
    return sum(thread.name == "everstep-nccl" for thread in threading.enumerate())

with NcclProcessGroup(device, environ=os.environ, uses_nccl_when_alone=True) as group:
    for line in sys.stdin:
        order, seq = line.split()
        began_at = time.monotonic()
        try:
            if order == "configure":
                group.configure(Membership(
                    quorum_id=QuorumId(1, int(seq)), rank=rank, size=size, store=store, timeout_s=60.0))
                answer = group.size
            elif order == "reduce":
                answer = reduce()
                group.release_previous()
            elif order == "reduce-aborted":
                threading.Timer(0.3, group.abort, [QuorumId(1, int(seq))]).start()
                answer = reduce()
            elif order == "free-mib":
                # The group before is freed by a thread. The current one has a thread too.
                deadline = time.monotonic() + 10.0
                while helpers() > 1 and time.monotonic() < deadline:
                    time.sleep(0.01)
                torch.cuda.synchronize()
                answer = torch.cuda.mem_get_info()[0] >> 20
        except StepInterrupted as error:
            answer = f"{type(error).__name__} {time.monotonic() - began_at < 10.0}"
        print(order, answer, flush=True)
"""


def start_members(spawn: Spawner, count: int, store: HostedStore) -> list[Spawned]:
    environment = {
        **QUIET,
        "PYTHONPATH": os.pathsep.join([str(BENCH), os.environ.get("PYTHONPATH", "")]),
    }
    return [
        spawn(["-c", MEMBER, str(rank), str(count), store.address], env=environment)
        for rank in range(count)
    ]


def order_all(members: list[Spawned], order: str, seq: int) -> list[str]:
    for member in members:
        member.send(f"{order} {seq}")
    return [member.expect_line(order, deadline_s=90.0).partition(" ")[2] for member in members]


def end(members: list[Spawned]) -> None:
    for member in members:
        assert member.process.stdin is not None
        member.process.stdin.close()
    for member in members:
        assert member.wait(60.0) == 0, member.output()


@pytest.mark.gpu
def test_one_member_builds_reduces_and_builds_again(spawn: Spawner, store: HostedStore) -> None:
    members = start_members(spawn, 1, store)
    for seq in (1, 2):
        assert order_all(members, "configure", seq) == ["1"]
        assert order_all(members, "reduce", seq) == ["[1.0]"]
    end(members)


@pytest.mark.gpu
def test_two_members_survive_an_abort_in_the_middle_of_an_allreduce(
    spawn: Spawner, store: HostedStore
) -> None:
    members = start_members(spawn, 2, store)
    assert order_all(members, "configure", 1) == ["2", "2"]
    assert order_all(members, "reduce", 1) == ["[3.0]", "[3.0]"]
    # its peer does not take part
    assert order_all(members[:1], "reduce-aborted", 1) == ["StepInterrupted True"]
    assert order_all(members, "configure", 2) == ["2", "2"]
    assert order_all(members, "reduce", 2) == ["[3.0]", "[3.0]"]
    end(members)


@pytest.mark.gpu
def test_fifty_new_groups_leave_the_gpus_memory_as_it_was(
    spawn: Spawner, store: HostedStore
) -> None:
    members = start_members(spawn, 2, store)
    free_mib = []
    for seq in range(1, 51):
        assert order_all(members, "configure", seq) == ["2", "2"]
        assert order_all(members, "reduce", seq) == ["[3.0]", "[3.0]"]
        free_mib.append(int(order_all(members[:1], "free-mib", seq)[0]))
    end(members)
    assert min(free_mib[5:]) > free_mib[4] - 64, free_mib
