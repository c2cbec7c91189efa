"""A process group that can be rebuilt for each quorum, and cut off at any moment from any thread.

configure(q1) ─ operations ─ configure(q2) ─ operations, the first a barrier ─ release_previous() ─ ...
                    │ abort(up_to=q1), from the link's thread: whatever waits raises StepInterrupted within milliseconds
"""

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from torch import Tensor

from everstep.core.types import LocalProtocolError, QuorumId

if TYPE_CHECKING:
    from everstep.collectives.votes import Wires


class ReduceOp(enum.Enum):
    """How an allreduce combines the members' values."""

    SUM = "sum"
    MIN = "min"
    MAX = "max"


@dataclass(frozen=True, kw_only=True)
class Membership:
    """This member's position in a quorum, and where the members meet.

    `store` is the `host:port` of a store (store.py) that one of the members hosts. `timeout_s` limits building the
    group and each operation. It is long, because others find out that a member died and call `abort`.
    """

    quorum_id: QuorumId
    rank: int
    size: int
    store: str = ""  # not needed for size 1
    timeout_s: float = 1800.0
    prefix: str = ""  # keeps several groups of one quorum apart in one store
    # the job's: members prove to each other that they know it
    token: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        if not 0 <= self.rank < self.size:
            raise ValueError(f"rank {self.rank} is not within a group of {self.size}")
        if not self.timeout_s > 0:
            raise ValueError(f"timeout_s must be positive, not {self.timeout_s}")

    @property
    def keys(self) -> str:
        """The prefix of all keys that the quorum's members use in the store. No other quorum ever has it."""
        return f"{self.quorum_id}/{self.prefix}/"


def nothing() -> None:
    """To do."""


class Work(Protocol):
    """A running operation. Its tensor belongs to the operation until `wait` has returned or raised."""

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        """Block until the operation ended here; raises StepInterrupted or, naming a peer, PeerLost.

        When it has returned or raised, the operation's thread is done with the tensor: nothing writes to it any more.
        Unless `is_completed` still says no after an error: then the operation was given up, and the tensor with it; use
        another. After an error its content is undefined. What had completed before the group was aborted returns.

        `meanwhile` is called every few milliseconds while it lasts long, and may raise to give it up.
        """

    def is_completed(self) -> bool:
        """It has ended, with or without an error: `wait` will not block, and nothing writes to the tensor any more."""


class ReconfigurableProcessGroup(ABC):
    """One thread configures, operates and closes it. Any thread may call `abort` at any time."""

    @abstractmethod
    def configure(self, membership: Membership, said: bytes = b"") -> list[bytes]:
        """Build the group for that quorum; blocks until all its members are connected.

        Returns what every member has `said`, by rank. All of them have left the group before, then.

        Raises StepInterrupted when aborted (also beforehand: see `abort`), PeerLost when the store or a member is
        gone, LocalProtocolError when the quorum id does not grow. The group before it, unless aborted, stays open until
        `release_previous`. Operations of aborted groups have ended, and no longer touch their tensors, when it returns,
        or have been given up (see `Work.wait`); LocalProtocolError where that is impossible.
        """

    def warm_up(self) -> None:  # noqa: B027 - most groups have made all connections already
        """Make the connections that the first large reduction would make.

        All members call it after `configure`, or none. It raises as an operation does.
        """

    @abstractmethod
    def abort(self, up_to: QuorumId) -> None:
        """Abort every group whose quorum id is <= `up_to`, whether being built, current or previous. Never blocks.

        Whatever waits on one raises StepInterrupted within milliseconds. So does any later operation on it, and any
        later `configure` with such an id.
        """

    @abstractmethod
    def release_previous(self) -> None:
        """Close the groups before the current one. Call it when every member has used the current one."""

    @abstractmethod
    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        """Combine `tensor` (dense, contiguous) over all members, in place. Members issue in the same order and shape.

        `what` it is, which must be the same on every member; None where the one before has said so for this one, too.
        Raises StepInterrupted or PeerLost at once when the group is already lost.
        """

    @property
    def wires(self) -> "Wires":
        """The current group's connections for small exchanges. Raises StepInterrupted when they are severed."""
        raise LocalProtocolError("this group has none")

    @property
    @abstractmethod
    def membership(self) -> Membership | None:
        """The current group's; None before the first."""

    @property
    def quorum_id(self) -> QuorumId | None:
        return None if self.membership is None else self.membership.quorum_id

    @property
    def rank(self) -> int:
        return 0 if self.membership is None else self.membership.rank

    @property
    def size(self) -> int:
        return 1 if self.membership is None else self.membership.size

    @abstractmethod
    def close(self) -> None:
        """Abort and free everything. Later calls raise StepInterrupted. Idempotent."""

    def __enter__(self) -> "ReconfigurableProcessGroup":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
