"""The NCCL communicator of one quorum, and its operations. nccl.py makes one for each quorum.

NCCL waits in kernels on the GPU, and `ncclCommAbort` is the only way to end them. That call may
take some hundreds of milliseconds, so a helper thread makes it. The aborted kernels leave garbage
in their output, and in that of other members. So a result counts only once all members have
*confirmed* it (confirmation.py), over plain TCP connections called the *wires*.

A quorum also has a Gloo group, whose TCP connections carry the votes. The members use those to open
the wires, and call `confirm_results` once they know that all run a release that has it. A
communicator among the ranks of one replica group (within_group.py) has no such Gloo group. It is
built through the store, and confirms nothing.

A group ends in four stages (quorum_group.py): `condemn` lets no more operations start and confirms
no more results, `cut` makes the running ones fail, `drain` waits until they no longer touch their
tensors, and `take_down` frees the threads and sockets.

The survivors of a failure build a whole new communicator. torch's two ways to keep the old one do
not serve (torch 2.16):

- `shrink_group` is a collective on the old communicator, which every survivor must still have. But
  a member aborts that as soon as it notices a failure, before anybody knows who survives, and
  perhaps while it is cut off. The call also takes no timeout, in case a second member dies, and it
  cannot add a member that rejoins.
- The experimental `reconfigure` tears the communicator down and bootstraps a fresh one, as we do.

This has run on emulated GPUs only (docs/guides/gpu.md).
"""

import dataclasses
import logging
import threading
import time
from collections.abc import Callable

import torch
from torch import Tensor

from everstep.core.types import LocalProtocolError
from everstep.errors import PeerLost, StepInterrupted
from everstep.net.threads import start_daemon
from everstep.replica_groups.collectives.alone import Alone
from everstep.replica_groups.collectives.confirmation import Confirmations
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl_gpu import Gpu, check_tensor
from everstep.replica_groups.collectives.process_group import Ended, ReduceOp, Work, nothing
from everstep.replica_groups.collectives.quorum_group import QuorumGroup
from everstep.replica_groups.collectives.wires import Wires
from everstep.torch_private import backends
from everstep.torch_private.backends import Store, TorchNccl, TorchWork
from everstep.torch_private.script_groups import condemn_with_script_groups

HELPER_NAME = "everstep-nccl"
ABORT_TIMEOUT_S = 10.0
# Freeing torch's group takes milliseconds, unless its watchdog has met an error.
_FREE_TIMEOUT_S = 2.0
# NCCL forbids an abort while another thread is issuing an operation. But that thread may be waiting
# for a dead peer to connect, which only the abort ends. So the abort waits at most this long.
_ISSUE_GRACE_S = 1.0
_DRAIN_PAUSE_S = 500e-6
_ERROR_CHARS_MAX = 500
_OPTIONS = {op: backends.allreduce_options(op.name) for op in ReduceOp}

_log = logging.getLogger("everstep.collectives.nccl")


def _run_on_helper(work: Callable[[], None], *, wait_s: float) -> None:
    """Run `work` on a thread of its own, and wait at most `wait_s` for it."""
    helper = start_daemon(HELPER_NAME, work)
    helper.join(wait_s)


class NcclWork:
    """An operation of an NcclGroup.

    Its `wait`, unlike torch's, blocks the calling thread until this member's GPU has finished, and
    after `confirm_results` until all members' GPUs have. That is needed because a member's vote for
    a step promises that its results are right.
    """

    def __init__(self, group: NcclGroup, work: TorchWork, has_ended: Callable[[], bool]) -> None:
        self._group = group
        self._work: TorchWork | None = work  # holds the tensor
        self._has_ended_on_gpu = has_ended
        self._number = group.confirmations.add(self._has_kernel_ended)

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        """Block until the result counts, and call `meanwhile` while waiting."""
        group = self._group
        if not group.confirmations.wait(self._number, group.membership.timeout_s, meanwhile):
            # If the group has failed already, it keeps that failure. The kernel may still be
            # running: the failure is reported first, and the next `configure` waits for the abort.
            group.fail_with("a collective timed out")
            raise group.failure()
        group.forget(self)

    def precede(self, stream: torch.cuda.Stream) -> None:
        """Make `stream` wait until this kernel has ended, with a right result or a wrong one."""
        assert self._group.stream is not None
        stream.wait_stream(self._group.stream)

    def wait_until(self, deadline: float) -> bool:
        """Wait, and return False if the operation has not ended by `deadline`."""
        while not self.is_completed():
            if time.monotonic() >= deadline:
                return False
            time.sleep(_DRAIN_PAUSE_S)
        return True

    def is_completed(self) -> bool:
        if self._number <= self._group.confirmations.confirmed:
            return True
        return self._group.is_condemned and self._has_kernel_ended()

    def _has_kernel_ended(self) -> bool:
        """Ask the GPU. This also aborts the group if NCCL or the GPU has met an error."""
        group = self._group
        if self._work is None:
            return True
        try:
            with group.gpu.select(group.gpu.device):
                if self._has_ended_on_gpu():
                    self._work = None
                    return True
        except RuntimeError as error:
            # This GPU has failed, and runs no kernel any more. The script gets CUDA's error.
            group.abort_with(error)
            return True
        group.check_for_error()
        return False


class NcclGroup(QuorumGroup[NcclWork]):
    """The NCCL communicator of one quorum."""

    def __init__(self, membership: Membership, gpu: Gpu, votes: Wires | None = None) -> None:
        """`votes` are the connections of the quorum's Gloo group, if there is one (see above)."""
        super().__init__(membership)
        self._votes = votes
        if votes is not None:
            prefix = f"{membership.prefix}/confirmations"
            self.wires = Wires(dataclasses.replace(membership, prefix=prefix))
        self.confirmations = Confirmations()
        self._confirmer: threading.Thread | None = None
        self._abort_done = threading.Event()
        self.gpu = gpu
        # `_build` sets `_nccl` early, so that `cut` can abort it while it connects. It sets
        # `_is_connected` only when a first reduction has succeeded. `Alone` stands in for NCCL in a
        # group of one member.
        self._nccl: TorchNccl | Alone | None = None
        self._is_connected = False
        # The events that mark the end of operations are recorded on this stream. Each group has its
        # own, because the events of an aborted group would hold up those of the next.
        self.stream: torch.cuda.Stream | None = None
        # `_abort` holds the first lock, and a thread that issues an operation holds the second.
        self._abort_lock = threading.Lock()
        self._issue_lock = threading.Lock()
        # On rank 0 this thread sends the communicator's id to the other ranks.
        self._id_sender: threading.Thread | None = None

    @property
    def is_usable(self) -> bool:
        return self._is_connected and not self.is_condemned

    @property
    def torch_group(self) -> object:
        return self._nccl

    def allreduce(self, tensor: Tensor, op: ReduceOp) -> Work:
        return self._check_and_issue(tensor, lambda nccl: nccl.allreduce([tensor], _OPTIONS[op]))

    def all_to_all(self, received: Tensor, sent: Tensor) -> Work:
        return self._check_and_issue(sent, lambda nccl: backends.all_to_all(nccl, received, sent))

    def _check_and_issue(self, tensor: Tensor, start: Callable[[TorchNccl], TorchWork]) -> Work:
        nccl = self._nccl
        if nccl is None or self._failure is not None:
            raise self.failure()
        if isinstance(nccl, Alone):
            return Ended()
        check_tensor(tensor, self.gpu.device)
        try:
            return self._issue(lambda: start(nccl))
        except RuntimeError as error:
            # Not every release of torch has an exception type for a communicator's errors.
            if "NCCL" not in str(error) and not self.is_condemned:
                raise
            self.fail_with(str(error))
            raise self.failure() from None

    def _issue(self, start: Callable[[], TorchWork]) -> NcclWork:
        assert self.stream is not None
        with self._issue_lock:
            if self.is_condemned:
                raise self.failure()
            work = start()
        return self._add_pending(NcclWork(self, work, self.gpu.end_of(work, self.stream)))

    def check_for_error(self) -> None:
        """Abort the group if NCCL has met an error. Its kernels would wait for good."""
        nccl = self._nccl
        if self.is_condemned or nccl is None or isinstance(nccl, Alone):
            return
        if backends.has_nccl_error(nccl):
            self.fail_with("NCCL reported an error; see torch's log for details")

    def confirm_results(self) -> None:
        """From now on, confirm each operation with the other members."""
        assert self.wires is not None, "the group was built without `votes`"
        self.confirmations.wires = self.wires

    def _confirm(self) -> None:
        try:
            self.confirmations.run()
        except Exception as error:
            # Nothing may escape the helper thread. Whoever waits for an operation raises the error.
            self.abort_with(error)

    def condemn(self, failure: Exception | None = None) -> None:
        super().condemn(failure)
        self.confirmations.stop()

    def abort_with(self, failure: Exception) -> None:
        self.condemn(failure)
        self.cut()

    def fail_with(self, error: str) -> None:
        """Abort the group, so that its operations raise PeerLost with this text."""
        self.abort_with(self._to_peer_lost(error))

    def _to_peer_lost(self, error: str) -> PeerLost:
        """Return PeerLost. It names the peer only in a group of two, since NCCL names none."""
        me = self.membership
        # torch's text ends with NCCL's own words, which say most. They go first, since a long line
        # gets truncated.
        text, _, _stack = error.partition("\nException raised from")
        lines = [line.strip() for line in text.replace("Last error:", "").splitlines()]
        one_line = " | ".join(filter(None, reversed(lines)))[:_ERROR_CHARS_MAX]
        other_rank = 1 - me.rank if me.size == 2 else None
        return PeerLost(f"quorum {me.quorum_id}: {one_line}", other_rank)

    def cut(self) -> None:
        if self._store_client is not None:
            # A build may be waiting for the store.
            self._store_client.shut_down()
        if self.wires is not None:
            self.wires.shut_down()
        # NCCL's abort is slow, and `cut` must not wait. So start a thread for it, unless there is
        # nothing to abort yet, or the abort is over or under way.
        if self._nccl is None or self._abort_done.is_set() or self._abort_lock.locked():
            return
        _run_on_helper(self._abort, wait_s=0.0)

    def _abort(self) -> None:
        """Have NCCL end all kernels of the group."""
        with self._abort_lock:
            nccl = self._nccl
            if not self._abort_done.is_set() and nccl is not None and not isinstance(nccl, Alone):
                # Confirmations must stop before the abort, or garbage could be confirmed. The
                # thread that has condemned the group may not have stopped them yet.
                self.confirmations.stop()
                self._abort_between_operations(nccl)
            self._abort_done.set()

    def _abort_between_operations(self, nccl: TorchNccl) -> None:
        quorum_id = self.membership.quorum_id
        began_at = time.monotonic()
        # Wait for an operation that is being issued. The group is condemned, so no other follows.
        if self._issue_lock.acquire(timeout=_ISSUE_GRACE_S):
            self._issue_lock.release()
        try:
            nccl.abort()
        except RuntimeError as error:
            # torch's own deadline for the abort has passed, or the GPU is gone.
            _log.warning("quorum %s: NCCL's abort failed: %s", quorum_id, error)
        took_ms = (time.monotonic() - began_at) * 1e3
        _log.info("quorum %s: communicator aborted in %.1f ms", quorum_id, took_ms)

    def drain(self, deadline: float) -> bool:
        """Wait until no operation touches its tensor any more.

        Raise LocalProtocolError if one is stuck, since a GPU cannot abandon it. A kernel that never
        ends blocks the GPU, and with it all of the script's later work.
        """
        if not super().drain(deadline):
            raise LocalProtocolError(
                "an operation of an aborted quorum still holds its tensor; only a restart frees it"
            )
        return True

    def take_down(self) -> None:
        self.condemn()
        self.cut()
        self.clean_up_build()
        if self._confirmer is not None:
            self._confirmer.join(ABORT_TIMEOUT_S)
        if self.wires is not None:
            self.wires.close()
        if self._nccl is not None:
            self._abort_done.wait(ABORT_TIMEOUT_S)
            # Use the base class's `drain`, because `self.drain` raises if an operation is stuck.
            super().drain(time.monotonic() + ABORT_TIMEOUT_S)
            # Another thread drops the last reference, because freeing the group joins torch's
            # watchdog, which sleeps for a minute after an error.
            last_reference = [self._nccl]
            self._nccl = None
            # Wait for that thread briefly. If it left torch's destructor while Python exits, the
            # process would end with SIGABRT.
            _run_on_helper(last_reference.clear, wait_s=_FREE_TIMEOUT_S)

    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""
        if self._nccl is not None and not isinstance(self._nccl, Alone):
            backends.leak_group(self._nccl)

    def _build(self) -> None:
        # A single member needs no NCCL. `uses_nccl_when_alone` asks for it anyway, to try NCCL on
        # one GPU.
        if self.membership.size == 1 and not self.gpu.uses_nccl_when_alone:
            self._nccl = Alone()
            self._is_connected = True
            return
        try:
            with self.gpu.select(self.gpu.device):
                self.stream = self.gpu.new_stream(self.gpu.device)
                # This raises if the GPU has failed already.
                self.stream.query()
        except RuntimeError as error:
            # This is not a lost peer. CUDA errors are sticky, so only a new process can fix it.
            self.condemn(error)
            return
        try:
            self._connect()
        except RuntimeError as error:
            # The error of a condemned build follows from a failure that the job reports already.
            if not self.is_condemned:
                quorum_id = self.membership.quorum_id
                _log.warning("quorum %s: NCCL could not connect: %s", quorum_id, error)
            # NCCL takes its memory from the driver, and torch's cache may hold all that is free.
            # The next quorum tries again.
            self.gpu.free_cache(self.gpu.device)
            raise

    def _connect(self) -> None:
        """Make the communicator, and check it with a first reduction.

        This runs on a helper thread. If a member stops answering while NCCL connects, the thread
        may block in NCCL, where it cannot be interrupted. It then stays blocked for `timeout_s`.
        """
        me = self.membership
        gpu = self.gpu
        nccl, store = gpu.new_nccl(me.rank, me.size, me.timeout_s)
        self._nccl = nccl
        condemn_with_script_groups(self)
        self._confirmer = start_daemon(HELPER_NAME, self._confirm)
        if me.size > 1:
            if self.wires is not None and self._votes is not None:
                self.wires.connect_beside(self._votes)
            else:
                self._connect_to_store()
            self._share_id(store)
        self._raise_if_condemned()
        nccl.eager_connect_single_device(gpu.device)
        # The communicator connects only during its first operation. `_build`
        # must get that error unchanged, so this calls `_issue` and not `allreduce`.
        present = torch.ones(1, dtype=torch.int32, device=gpu.device)
        self._issue(lambda: nccl.allreduce([present], _OPTIONS[ReduceOp.SUM])).wait()
        count = int(present.item())
        if count != me.size:
            raise PeerLost(
                f"quorum {me.quorum_id}: NCCL counted {count} members instead of {me.size}"
            )
        if self._id_sender is not None:
            # It must be done with the wires before they carry confirmations.
            self._id_sender.join()
        self._is_connected = True

    def _share_id(self, store: Store) -> None:
        """Pass the communicator's id from rank 0 to every other rank.

        NCCL needs the same id on all ranks. torch writes it to `store` on rank 0, and reads it from
        `store` on the others. But each process has a private `store`, in its own memory. So the id
        travels over the wires, or through the quorum's shared store.
        """
        if self.membership.rank == 0:
            # torch makes the id only within the call that connects, and that call may wait for the
            # other ranks. So another thread has to pick the id up, and pass it on.
            self._id_sender = start_daemon(HELPER_NAME, self._send_id, store)
        else:
            backends.put_nccl_id(store, self._broadcast_from_rank_0(b""))

    def _broadcast_from_rank_0(self, own_value: bytes) -> bytes:
        if self.wires is not None:
            return self.wires.all_gather("nccl", own_value)[0]
        return self._gather("nccl", own_value, wanted=(0,))[0]

    def _send_id(self, store: Store) -> None:
        """Pass the id on once torch has made it, unless the build ends or is condemned first."""
        nccl_id = backends.wait_for_nccl_id(store, self.build_ended_or_condemned)
        if nccl_id is not None:
            try:
                self._broadcast_from_rank_0(nccl_id)
            except StepInterrupted as error:
                self.abort_with(error)

    def clean_up_build(self) -> None:
        if self._id_sender is not None:
            self._id_sender.join()
        super().clean_up_build()
