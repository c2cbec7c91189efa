"""A group of one: every operation is the identity."""

from collections.abc import Callable

from torch import Tensor

from everstep.core.types import LocalProtocolError, QuorumId
from everstep.errors import StepInterrupted
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
    nothing,
)


class LocalProcessGroup(ReconfigurableProcessGroup):
    """For training alone. No sockets, no threads; `abort` and the growth of ids work as in any group."""

    def __init__(self) -> None:
        self._membership: Membership | None = None
        self._aborted: QuorumId | None = None
        self._is_closed = False

    def configure(self, membership: Membership, payload: bytes = b"") -> list[bytes]:
        if membership.size != 1:
            raise ValueError(
                f"a group of {membership.size} members needs sockets: use GlooProcessGroup"
            )
        if self.quorum_id is not None and membership.quorum_id <= self.quorum_id:
            raise LocalProtocolError(
                f"quorum {membership.quorum_id} does not follow {self.quorum_id}"
            )
        self._raise_if_aborted(membership.quorum_id)
        self._membership = membership
        return [payload]

    def abort(self, up_to: QuorumId) -> None:
        if self._aborted is None or up_to > self._aborted:
            self._aborted = up_to

    def release_previous(self) -> None:
        pass

    def allreduce(self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "") -> Work:
        self._raise_if_aborted(self.quorum_id)
        return _DONE

    @property
    def membership(self) -> Membership | None:
        return self._membership

    def close(self) -> None:
        self._is_closed = True

    def _raise_if_aborted(self, quorum_id: QuorumId | None) -> None:
        if self._is_closed:
            raise StepInterrupted("the process group is closed")
        if quorum_id is None:
            raise LocalProtocolError("an operation before the first configure")
        if self._aborted is not None and quorum_id <= self._aborted:
            raise StepInterrupted(f"quorum {quorum_id} was aborted")


class _Done:
    """Work of a group of one."""

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        pass

    def is_completed(self) -> bool:
        return True


_DONE = _Done()
