"""The base class of the communicator that Gloo or NCCL provides for one quorum.

gloo.py and nccl_group.py have the subclasses. rebuilt.py makes a group for each quorum, in its
method `configure`, and takes the group through its life.

A group is first *built*: the members find each other through the quorum's store (store.py), and
connect. Then it runs operations. It ends in up to four stages:

    condemn      no more operations start
    cut          the operations under way are made to fail
    drain        the caller waits until they no longer touch their tensors
    take_down    the group's threads and descriptors are freed

To *abort* a group is to condemn and cut it.
"""

import threading
from abc import ABC, abstractmethod
from typing import Protocol

from torch import Tensor

from everstep.core.types import host_and_port
from everstep.errors import PeerLost, StepInterrupted
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, Work
from everstep.replica_groups.collectives.store import StoreClient, connect_store
from everstep.replica_groups.collectives.wires import Wires

# A group remembers each operation until somebody has waited for it, which may never happen. So when
# it remembers this many, it forgets those that have completed.
PENDING_MAX = 256


class Operation(Work, Protocol):
    """An operation as its group sees it."""

    def wait_until(self, deadline: float, /) -> bool:
        """Wait without raising. Return False if the operation has not ended by `deadline`."""


class QuorumGroup[WorkT: Operation](ABC):
    """The communicator between the members of one quorum.

    `build` runs on a helper thread. So does `take_down`, except when the process group is closed.
    Any thread may call `condemn` and `cut`.
    """

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        # A payload is the bytes that a member passes to `configure`, for all members to receive.
        # Before the build, this list holds only our own. After Gloo's build it holds all, by rank.
        self.payloads = [b""]
        # Plain TCP connections between the members. With Gloo they carry the vote on whether a
        # step commits, and with NCCL the confirmations of its results.
        self.wires: Wires | None = None
        # This is set whether or not the build has succeeded.
        self.build_ended = threading.Event()
        # `configure` waits for this one, so that an abort wakes it even while the build blocks.
        self.build_ended_or_condemned = threading.Event()
        self.is_condemned = False
        # The error that has made the group unusable, if any.
        self._failure: BaseException | None = None
        # The operations that were issued, and are not yet known to have ended.
        self._pending: set[WorkT] = set()
        # This is open only while the group is being built.
        self._store_client: StoreClient | None = None

    @property
    @abstractmethod
    def is_usable(self) -> bool: ...

    @abstractmethod
    def allreduce(self, tensor: Tensor, op: ReduceOp) -> Work: ...

    @abstractmethod
    def all_to_all(self, received: Tensor, sent: Tensor) -> Work:
        """Exchange rows among at least two members."""

    def failure(self) -> BaseException:
        """Return the exception that says why the group cannot be used.

        A PeerLost or StepInterrupted is a new object at each call, because an exception that is
        raised twice keeps the frames of its first traceback alive.
        """
        failure = self._failure
        if failure is None:
            return StepInterrupted(f"quorum {self.membership.quorum_id} is not built")
        return _without_frames(failure) if isinstance(failure, StepInterrupted) else failure

    def condemn(self, failure: Exception | None = None) -> None:
        """Refuse new operations, and make a build stop at its next check of `is_condemned`.

        Operations that are under way continue until `cut`. The group keeps its first failure, so
        `failure` is ignored if there is one already.
        """
        if not self.is_condemned:
            if self._failure is None:
                self._failure = failure or StepInterrupted(
                    f"quorum {self.membership.quorum_id} was aborted"
                )
            self.is_condemned = True
        self.build_ended_or_condemned.set()

    @abstractmethod
    def cut(self) -> None:
        """Make a condemned group's operations fail, without waiting for them.

        While the group is being built, repeat this until `build_ended` is set.
        """

    def drain(self, deadline: float) -> bool:
        """Wait until no operation of an aborted group can touch its tensor.

        Return False if some are still running at `deadline`. Those are abandoned: nobody waits for
        them any more, and their tensors must not be used again. NCCL cannot abandon an operation,
        and raises LocalProtocolError instead.
        """
        return all(work.wait_until(deadline) for work in tuple(self._pending))

    @abstractmethod
    def take_down(self) -> None:
        """Abort the group, and free its threads and descriptors."""

    def fds(self) -> list[int]:
        """List the descriptors that a forked child must release.

        These are the connection to the store, and the wires. NCCL does not tell which sockets are
        its own, so a forked child keeps those open.

        This runs in the child, so it must take no lock: a thread of the parent may have held it.
        """
        fds = [] if self.wires is None else self.wires.fds()
        if self._store_client is not None:
            fds.append(self._store_client.fileno())
        return [fd for fd in fds if fd >= 0]

    @abstractmethod
    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""

    def forget(self, work: WorkT) -> None:
        """Stop tracking an operation that has ended, so that `drain` skips it."""
        self._pending.discard(work)

    def _add_pending(self, work: WorkT) -> WorkT:
        """Remember an operation until it is known to have ended."""
        if len(self._pending) >= PENDING_MAX:
            self._pending = {other for other in tuple(self._pending) if not other.is_completed()}
        self._pending.add(work)
        return work

    def build(self) -> None:
        """Connect the members. Afterwards `is_usable` is true, or `failure()` says why not."""
        try:
            self._build()
        except StepInterrupted as error:
            # The traceback would keep torch's objects, with their threads and sockets, until the
            # garbage collector frees them, perhaps in a forked child.
            self._failure = self._failure or _without_frames(error)
        except RuntimeError as error:
            # torch raises this type, whatever went wrong.
            self._failure = self._failure or self._to_peer_lost(str(error))
        except BaseException as error:
            # Nothing may escape the helper thread. The caller of `configure` raises the error.
            self._failure = self._failure or error
        self.build_ended.set()
        self.build_ended_or_condemned.set()

    @abstractmethod
    def _build(self) -> None: ...

    def clean_up_build(self) -> None:
        """Clean up after the build, successful or not. `configure` does not wait for this."""
        if self._store_client is not None:
            self._store_client.close()

    @abstractmethod
    def _to_peer_lost(self, error: str) -> PeerLost:
        """Convert the message of an error that torch has raised into a PeerLost."""

    def _connect_to_store(self) -> None:
        me = self.membership
        self._store_client = connect_store(
            host_and_port(me.store),
            is_aborted=lambda: self.is_condemned,
            token=me.token,
            key_prefix=me.key_prefix,
        )

    def _gather(self, key: str, own_value: bytes, wanted: tuple[int, ...]) -> list[bytes]:
        """Meet all members in the store, and return the values of the `wanted` ranks."""
        me = self.membership
        client = self._store_client
        self._raise_if_condemned()
        assert client is not None
        key_prefix = me.key_prefix
        try:
            return client.gather(
                key_prefix + key, me.rank, me.size, own_value, me.build_timeout_s, wanted=wanted
            )
        except PeerLost as error:
            self._raise_if_condemned()
            raise PeerLost(f"quorum {me.quorum_id}: {error}", error.peer) from None

    def _raise_if_condemned(self) -> None:
        if self.is_condemned:
            raise StepInterrupted(f"quorum {self.membership.quorum_id} was aborted")


def _without_frames(error: StepInterrupted) -> StepInterrupted:
    """Return a copy of the error that has no traceback and no context."""
    if isinstance(error, PeerLost):
        return PeerLost(str(error), error.peer)
    return StepInterrupted(str(error))
