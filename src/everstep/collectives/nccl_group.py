"""The NCCL communicator of one quorum, and its operations. nccl.py makes one for each quorum.

NCCL waits in kernels on the GPU, and `ncclCommAbort` is the only way to end them. That call may
take some hundreds of milliseconds, so a helper thread makes it. The aborted kernels leave garbage
in their output. So a result counts only if its operation had ended before the abort.

A *group* here is a communicator, not a replica group. quorum_group.py describes the stages in which
it ends: condemn, cut, drain and take down.

This has run on emulated GPUs only (docs/gpu.md).
"""

import itertools
import logging
import math
import threading
import time
from collections.abc import Callable
from typing import NoReturn

import torch
from torch import Tensor

from everstep.collectives.alone import Alone
from everstep.collectives.nccl_gpu import Gpu, check_tensor
from everstep.collectives.process_group import Membership, ReduceOp, nothing
from everstep.collectives.quorum_group import QuorumGroup
from everstep.collectives.torch_private import backends
from everstep.collectives.torch_private.backends import Store, TorchNccl, TorchWork
from everstep.core.types import LocalProtocolError
from everstep.errors import PeerLost, StepInterrupted

HELPER_NAME = "everstep-nccl"
ABORT_TIMEOUT_S = 10.0
# torch reports an operation as completed in two cases. If it has succeeded, the GPU confirms its
# end microseconds later. If NCCL has met an error, the kernel goes on waiting. So if the GPU has
# not confirmed the end after this time, there was an error.
ERROR_AFTER_S = 1.0
# The pauses between polls of the GPU. We poll because an abort could not interrupt a wait that
# blocks in CUDA.
_FIRST_PAUSES_S = (30e-6,) * 20 + (100e-6,) * 50
_LONGEST_PAUSE_S = 500e-6
_ERROR_CHARS_MAX = 500
_OPTIONS = {op: backends.allreduce_options(op) for op in ReduceOp}

_log = logging.getLogger("everstep.collectives.nccl")


class NcclWork:
    """An operation of an NcclGroup.

    Its `wait`, unlike torch's, blocks the calling thread until the GPU has finished. That is
    needed because a member's vote for a step promises that its reductions have completed.
    """

    def __init__(self, group: "NcclGroup", work: TorchWork, has_ended: Callable[[], bool]) -> None:
        self._group = group
        self._work: TorchWork | None = work  # holds the tensor
        self._has_ended_on_gpu = has_ended
        # An abort ends kernels too. So the result is valid only if the operation was seen to have
        # ended before the abort began.
        self._is_valid = False
        # When torch first reported completion although the GPU had not finished, or 0.
        self._reported_complete_at = 0.0

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        if not self.wait_until(time.monotonic() + self._group.membership.timeout_s, meanwhile):
            # Abort the group, and then wait until the abort has ended the kernel.
            self._group.fail_with("a collective did not end in time")
            if not self.wait_until(time.monotonic() + ABORT_TIMEOUT_S):
                self._group.give_up()
        if not self._is_valid:
            raise self._group.failure()

    def wait_until(self, deadline: float, meanwhile: Callable[[], object] = nothing) -> bool:
        """Wait, and return False if the operation has not ended by `deadline`.

        Once the group is cut, the wait also ends at the group's `abort_deadline`.

        `meanwhile` is called repeatedly during a long wait. This raises only if `meanwhile` does.
        """
        for pause_s in itertools.chain(_FIRST_PAUSES_S, itertools.repeat(_LONGEST_PAUSE_S)):
            if self.is_completed():
                return True
            if time.monotonic() >= min(deadline, self._group.abort_deadline):
                return False
            if pause_s == _LONGEST_PAUSE_S:
                meanwhile()
            time.sleep(pause_s)
        raise AssertionError("the pauses have no end")

    def is_completed(self) -> bool:
        """Return True once the GPU has finished and the result is known to be valid or invalid.

        This also aborts the group if NCCL has met an error (see ERROR_AFTER_S).
        """
        group = self._group
        work = self._work
        if work is None:
            return True
        # `_abort` runs on another thread. It may set `_is_valid`, and afterwards sets `abort_done`.
        # So read `abort_done` before `_is_valid`: if `abort_done` is set, `_is_valid` is final.
        abort_was_over = group.abort_done.is_set()
        if self._has_ended_on_gpu():
            # A group is condemned before it is aborted. If it is still not condemned now, after the
            # GPU has finished, then no abort can have spoiled the result.
            if not group.is_condemned:
                self._is_valid = True
            # In a condemned group, the operation may still have ended before NCCL's abort began.
            # `_abort` then marks it valid. So until the abort is over, the outcome is unknown.
            if self._is_valid or abort_was_over:
                self._work = None
                group.forget(self)
                return True
        # torch also calls an operation completed after an error, while its kernel goes on waiting.
        if not group.is_condemned and work.is_completed():
            self._reported_complete_at = self._reported_complete_at or time.monotonic()
            if time.monotonic() > self._reported_complete_at + ERROR_AFTER_S:
                group.fail_with("NCCL has met an error, which torch has written to its log")
        return False

    def mark_valid_if_ended(self) -> None:
        """Mark the result as valid if the GPU has finished. Call this just before NCCL's abort."""
        if self._has_ended_on_gpu():
            self._is_valid = True


class NcclGroup(QuorumGroup[NcclWork]):
    """The NCCL communicator of one quorum."""

    def __init__(self, membership: Membership, gpu: Gpu) -> None:
        super().__init__(membership)
        # This is set when `_abort` has ended. From then on, no result becomes valid any more.
        self.abort_done = threading.Event()
        # An operation that has not ended by this time never will. `cut` sets it.
        self.abort_deadline = math.inf
        self._gpu = gpu
        # `_build` sets `_nccl` early, so that `cut` can abort it while it connects. It sets
        # `_is_connected` only when a first reduction has succeeded. `Alone` stands in for NCCL in a
        # group of one member.
        self._nccl: TorchNccl | Alone | None = None
        self._is_connected = False
        # The events that mark the end of operations are recorded on this stream. Each group has its
        # own, because the events of an aborted group would hold up those of the next.
        self._stream: torch.cuda.Stream | None = None
        self._abort_lock = threading.Lock()
        # On rank 0 this thread sends the communicator's id to the other ranks.
        self._id_sender: threading.Thread | None = None

    @property
    def is_usable(self) -> bool:
        return self._is_connected and not self.is_condemned

    @property
    def torch_group(self) -> object:
        return self._nccl

    def allreduce(self, tensor: Tensor, op: ReduceOp) -> NcclWork:
        nccl = self._nccl
        if nccl is None or self._failure is not None:
            raise self.failure()
        if isinstance(nccl, Alone):
            local_work = nccl.allreduce([tensor], _OPTIONS[op])
            return self._add_pending(NcclWork(self, local_work, has_ended=local_work.is_completed))
        check_tensor(tensor, self._gpu.device)
        assert self._stream is not None
        try:
            work = nccl.allreduce([tensor], _OPTIONS[op])
            return self._add_pending(NcclWork(self, work, self._gpu.end_of(work, self._stream)))
        except RuntimeError as error:
            # Not every release of torch has an exception type for a communicator's errors.
            if "NCCL" not in str(error) and not self.is_condemned:
                raise
            self.fail_with(str(error))
            raise self.failure() from None

    def fail_with(self, error: str) -> None:
        """Abort the group, so that its operations raise PeerLost with this text."""
        self.condemn(self._to_peer_lost(error))
        self.cut()

    def _to_peer_lost(self, error: str) -> PeerLost:
        """Return PeerLost. It names the peer only in a group of two, since NCCL names none."""
        me = self.membership
        one_line = " ".join(error.split())[:_ERROR_CHARS_MAX]
        other_rank = 1 - me.rank if me.size == 2 else None
        return PeerLost(f"quorum {me.quorum_id}: {one_line}", other_rank)

    def cut(self) -> None:
        if self._store_client is not None:
            # A build may be waiting for the store.
            self._store_client.sever()
        self.abort_deadline = min(self.abort_deadline, time.monotonic() + ABORT_TIMEOUT_S)
        # NCCL's abort is slow, and `cut` must not wait. So start a thread for it, unless there is
        # nothing to abort yet, or the abort is over or under way.
        if self._nccl is None or self.abort_done.is_set() or self._abort_lock.locked():
            return
        threading.Thread(target=self._abort, name=HELPER_NAME, daemon=True).start()

    def _abort(self) -> None:
        """Keep the results that are complete, and then have NCCL end all kernels of the group."""
        with self._abort_lock:
            if self.abort_done.is_set():
                return
            for work in tuple(self._pending):
                work.mark_valid_if_ended()
            began_at = time.monotonic()
            nccl = self._nccl
            if nccl is not None and not isinstance(nccl, Alone):
                try:
                    nccl.abort()
                except RuntimeError as error:
                    # torch's own deadline for the abort has passed, or the GPU is gone.
                    _log.warning(
                        "quorum %s: NCCL's abort failed: %s", self.membership.quorum_id, error
                    )
                took_ms = (time.monotonic() - began_at) * 1e3
                _log.info(
                    "quorum %s: communicator aborted in %.1f ms", self.membership.quorum_id, took_ms
                )
            self.abort_done.set()

    def drain(self, deadline: float) -> bool:
        if not super().drain(deadline):
            self.give_up()
        return True

    def give_up(self) -> NoReturn:
        """Raise LocalProtocolError, because an operation on a GPU cannot be abandoned.

        A kernel that never ends blocks the GPU, and with it all of the script's later work.
        """
        raise LocalProtocolError(
            "an operation of an aborted quorum still holds its tensor; only a restart frees it"
        )

    def take_down(self) -> None:
        self.condemn()
        self.cut()
        self.clean_up_build()
        if self._nccl is not None:
            self.abort_done.wait(ABORT_TIMEOUT_S)
            # Use the base class's `drain`, because `self.drain` raises if an operation is stuck.
            super().drain(time.monotonic() + ABORT_TIMEOUT_S)
            # Another thread drops the last reference, because freeing the group joins torch's
            # watchdog, which sleeps for a minute after an error.
            last_reference = [self._nccl]
            self._nccl = None
            threading.Thread(target=last_reference.clear, name=HELPER_NAME, daemon=True).start()

    def fds(self) -> list[int]:
        """List only the connection to the store.

        NCCL does not tell which sockets are its own, so a forked child keeps those open.
        """
        fd = -1 if self._store_client is None else self._store_client.fileno()
        return [] if fd < 0 else [fd]

    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""
        if self._nccl is not None and not isinstance(self._nccl, Alone):
            backends.leak_group(self._nccl)

    def _build(self) -> None:
        try:
            self._connect()
        except RuntimeError as error:
            # The error of a condemned build follows from a failure that the job reports already.
            if not self.is_condemned:
                quorum_id = self.membership.quorum_id
                _log.warning("quorum %s: NCCL could not connect: %s", quorum_id, error)
            # NCCL takes its memory from the driver, and torch's cache may hold all that is free.
            # The next quorum tries again.
            self._gpu.free_cache(self._gpu.device)
            raise

    def _connect(self) -> None:
        """Make the communicator, and check it with a first reduction.

        This runs on a helper thread. If a member stops answering while NCCL connects, the thread
        may block in NCCL, where it cannot be interrupted. It then stays blocked for `timeout_s`
        (before torch 2.15, for TORCH_NCCL_NONBLOCKING_TIMEOUT).
        """
        me = self.membership
        gpu = self._gpu
        # A single member needs no NCCL. `uses_nccl_when_alone` asks for it anyway, to try NCCL on
        # one GPU.
        if me.size == 1 and not gpu.uses_nccl_when_alone:
            self._nccl = Alone()
            self._is_connected = True
            return
        self._stream = gpu.new_stream(gpu.device)
        nccl, store = gpu.new_nccl(me.rank, me.size, me.timeout_s)
        self._nccl = nccl
        if me.size > 1:
            self._connect_to_store()
            self._share_id(store)
        self._raise_if_condemned()
        nccl.eager_connect_single_device(gpu.device)
        # From torch 2.15 on, the communicator connects only during its first operation.
        present = torch.ones(1, dtype=torch.int32, device=gpu.device)
        self.allreduce(present, ReduceOp.SUM).wait()
        count = int(present.item())
        if count != me.size:
            raise PeerLost(
                f"quorum {me.quorum_id}: NCCL counted {count} members instead of {me.size}"
            )
        self._is_connected = True

    def _share_id(self, store: Store) -> None:
        """Pass the communicator's id from rank 0 to every other rank.

        NCCL needs the same id on all ranks. torch writes it to `store` on rank 0, and reads it from
        `store` on the others. But each process has a private `store`, in its own memory. So the id
        travels through the quorum's shared store (`_gather`).
        """
        if self.membership.rank == 0:
            # torch makes the id only within the call that connects, and that call may wait for the
            # other ranks. So another thread has to pick the id up, and pass it on.
            sender = threading.Thread(
                target=self._send_id, args=(store,), name=HELPER_NAME, daemon=True
            )
            sender.start()
            self._id_sender = sender
        else:
            id_from_rank_0, *_ = self._gather("nccl", b"")
            backends.put_nccl_id(store, id_from_rank_0)

    def _send_id(self, store: Store) -> None:
        nccl_id = backends.wait_for_nccl_id(store, self.build_ended_or_condemned)
        if nccl_id is not None:
            try:
                self._gather("nccl", nccl_id)
            except StepInterrupted as error:
                self.condemn(error)
                self.cut()

    def clean_up_build(self) -> None:
        if self._id_sender is not None:
            self._id_sender.join()
        super().clean_up_build()
