"""The log records of a member's state machine that must be shown to the user.

Every Log goes to the debug log, with its `event` and `fields`. For the kinds here,
engine/presence.py also writes a sentence for the user. It knows them by their type and reads only
their own attributes, so the text of a debug line may change freely.
"""

from everstep.core.member.partial import Setback
from everstep.core.messages import Cause, Log


class NothingLeftToDo(Log, frozen=True, kw_only=True):
    """The job has finished without this group. `detail` is the lighthouse's explanation."""

    detail: str


class OperatorNeeded(Log, frozen=True, kw_only=True):
    """A person has to act. `why` is the lighthouse's explanation."""

    why: str


class JoinedWithinIteration(Log, frozen=True, kw_only=True):
    """A joiner is let in, after it has waited `steps` steps in vain for an iteration to begin."""

    steps: int


class Left(Log, frozen=True, kw_only=True):
    """This group has left the quorum at `step`, as it was asked to."""

    step: int
    others_stay: bool


class SteppedAside(Log, frozen=True, kw_only=True):
    """This group has given up its place before it had the state. It may try again, or stay out."""

    setback: Setback
    detail: str
    stays_out: bool


class RoundOpened(Log, frozen=True, kw_only=True):
    """The Notice of a new failure round has come."""

    cause: Cause
    detail: str


class RoundDecided(Log, frozen=True):
    """The Grant of the failure round has come, and this member has entered the new quorum."""
