"""The interface of a process group that is rebuilt for each quorum, and can be aborted at any time.

The training thread uses it in this order:

    configure(quorum 1)
    operations
    configure(quorum 2)
    operations, of which the first is a barrier
    release_previous()
    ...

At any time, the thread that talks to the lighthouse may call `abort(up_to=quorum 1)`. Every wait on
that quorum's group then raises StepInterrupted within milliseconds.

gloo.py and nccl.py implement the interface, both on top of rebuilt.py.
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from everstep.core.types import LocalProtocolError, QuorumId
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.wires import Wires


class ReduceOp(enum.Enum):
    """How an allreduce combines the members' values."""

    SUM = "sum"
    MIN = "min"
    MAX = "max"


def nothing() -> None:
    """Do nothing. This is the default for callbacks, such as `meanwhile` of `Work.wait`."""


class Work(Protocol):
    """A running operation. It owns its tensor until `wait` has returned or raised."""

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        """Block until the operation has ended on this member.

        Raise StepInterrupted if the group was aborted, and PeerLost if a member is gone. An
        operation that `is_completed` before the abort returns as usual.

        After an error the tensor's content is undefined. Usually nothing writes to the tensor once
        this has returned or raised. But NCCL needs a while to stop a failed operation, and Gloo may
        be unable to, which *abandons* it. Then this raises, `is_completed` is False, and the
        backend may still write to the tensor. Use another tensor then.

        During a long wait `meanwhile` is called about every 20 ms, or more often. It may raise to
        end the wait.
        """

    def is_completed(self) -> bool:
        """Return whether the operation has ended, with or without an error.

        If so, `wait` will not block, and nothing writes to the tensor any more.
        """


class Ended:
    """An operation that has ended already."""

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        pass

    def is_completed(self) -> bool:
        return True


class ReconfigurableProcessGroup(ABC):
    """A process group whose members change from quorum to quorum.

    One thread configures, uses and closes it. Any thread may call `abort` at any time.
    """

    @abstractmethod
    def configure(self, membership: Membership, payload: bytes = b"") -> list[bytes]:
        """Build the group for that quorum, and block until all its members are connected.

        Return what every member has passed as `payload`, by rank.

        Once all are connected, no member starts another operation on the previous group. But a slow
        member may still be receiving a result over that group. So the previous group stays open
        until `release_previous`, unless it was aborted.

        When this returns, the operations of aborted groups have ended or have been abandoned (see
        `Work.wait`). It raises:

        - StepInterrupted if the quorum is aborted before or during the call (see `abort`).
        - PeerLost if the store or a member is gone.
        - LocalProtocolError if the quorum id is not above the previous one, or if an aborted
          operation can be neither ended nor abandoned.
        """

    def confirm_results(self) -> None:  # noqa: B027
        """Count a result of this quorum only when it is complete on every member.

        Only NCCL needs that (confirmation.py), so by default this does nothing. Either all members
        call this after `configure`, or none does. It raises the same errors as an operation.
        """

    def warm_up(self) -> None:  # noqa: B027
        """Open in advance the connections that the first large reduction would otherwise open.

        Only NCCL needs that, so by default this does nothing. Either all members call this
        after `configure`, or none does. It raises the same errors as an operation.
        """

    @abstractmethod
    def abort(self, up_to: QuorumId) -> None:
        """Abort every group whose quorum id is at most `up_to`. This never blocks.

        It affects the current group, previous ones, and one that is being built. Whatever waits on
        such a group raises StepInterrupted within milliseconds. So does any later operation on it,
        and any later `configure` with such an id.
        """

    @abstractmethod
    def release_previous(self) -> None:
        """Close the earlier groups. Call this when every member has used the current one."""

    @abstractmethod
    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        """Combine a dense, contiguous tensor over all members, in place.

        All members must issue the same operations in the same order, with the same shapes. `what`
        names the operation, and votes.py checks that every member passes the same name. Pass None
        to skip that check if the previous operation's check already covers this one.

        If the group is lost already, this raises StepInterrupted or PeerLost at once.
        """

    def all_to_all(self, received: Tensor, sent: Tensor, what: str | None) -> Work:
        """Send row r of `sent` to rank r, and fill row r of `received` with what rank r sends.

        Both tensors have the same shape, and share no memory. All else is as for `allreduce`.
        """
        raise NotImplementedError

    @property
    def wires(self) -> Wires:
        """The TCP connections beside the current group, over which the members vote on a step.

        Raises StepInterrupted if they have been shut down.
        """
        raise LocalProtocolError("this process group cannot carry votes")

    @property
    @abstractmethod
    def membership(self) -> Membership | None:
        """The current group's membership, or None before the first `configure`."""

    @property
    def quorum_id(self) -> QuorumId | None:
        return None if self.membership is None else self.membership.quorum_id

    @property
    def rank(self) -> int:
        membership = self.membership
        return 0 if membership is None else membership.rank

    @property
    def size(self) -> int:
        membership = self.membership
        return 1 if membership is None else membership.size

    @abstractmethod
    def close(self) -> None:
        """Abort and free everything (idempotent). Later operations raise StepInterrupted."""

    def __enter__(self) -> ReconfigurableProcessGroup:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
