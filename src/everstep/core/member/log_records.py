"""The log records of a member's state machine that must be shown to the user.

Every Log goes to the debug log, with its `event` and `fields`. For the subclasses here,
replica_groups/engine/member/member_log.py also writes a sentence for the user. It uses only the subclass's type
and extra attributes, so the text of a debug line may change freely.
"""

from everstep.core.member.learners import DropOutReason
from everstep.core.types import Cause, Log


class NothingLeftToDo(Log, frozen=True, kw_only=True):
    """The job has finished without this group. `detail` explains that to the user."""

    detail: str


class OperatorNeeded(Log, frozen=True, kw_only=True):
    """A person has to act. `why` is the lighthouse's explanation."""

    why: str


class JoinedWithinIteration(Log, frozen=True, kw_only=True):
    """A joiner is let in mid-iteration, because no new iteration began within `steps` steps."""

    steps: int


class Left(Log, frozen=True, kw_only=True):
    """This group has left the quorum at `step`, as it was asked to."""

    step: int
    others_stay: bool


class LeftBehind(Log, frozen=True, kw_only=True):
    """The others have continued without this stuck group, which has `grace_s` to wake up."""

    detail: str
    grace_s: float


class DroppedOut(Log, frozen=True, kw_only=True):
    """This group has left the quorum before it had the state. Unless `stays_out`, it retries."""

    reason: DropOutReason
    detail: str
    stays_out: bool


class RoundOpened(Log, frozen=True, kw_only=True):
    """The Notice of a new failure round has come."""

    cause: Cause
    detail: str


class RoundDecided(Log, frozen=True):
    """The Grant of the failure round has come, and this member has entered the new quorum."""
