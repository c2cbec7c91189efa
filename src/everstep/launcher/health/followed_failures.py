"""Recognises a failure that has followed its rank from an excluded machine to this one.

A rank that saves to a full shared disk fails on every machine that runs it. So does one that
validates for longer than a collective's timeout. Under `--max-node-failures`, each of those
machines would be excluded in turn, until no spare is left. So the agent does not count a failure
for which another machine was already excluded.
"""

from collections.abc import Iterable

from everstep.core.rendezvous.node_messages import ExcludedNode
from everstep.core.restarts.restart_events import ScriptError
from everstep.core.types import BoundedDict

# A failure can have followed its rank only within this time after this agent first started workers,
# or after the same failure last followed it. Later it counts against this machine.
HOUR_S = 3600.0
KEPT_MAX = 100


def name_of_failure(group: str, error: ScriptError | None) -> str:
    """Return a name for the exception that is the same on every machine, or "" if there is none."""
    if error is None:
        return ""
    # In the native loop, the role of the main rank passes from group to group.
    who = "main" if error.note.is_main else f"{group}/{error.rank}"
    return f"{who} {error.type_and_line}"


def name_of_hang(group: str, rank: int) -> str:
    """Return a name for a rank's hang. It omits the source line, which varies for a slow rank."""
    return f"{group}/{rank} hang"


class FollowedFailures:
    """Knows the failures that do not count against this machine."""

    def __init__(self) -> None:
        self._first_started_at: float | None = None
        # For each such failure, when it last occurred here.
        self._seen_at: dict[str, float] = BoundedDict(KEPT_MAX)

    def note_start(self, now: float) -> None:
        """Note that workers start on this machine. Only the first call matters."""
        if self._first_started_at is None:
            self._first_started_at = now

    def note_failure(self, failure: str, excluded: Iterable[ExcludedNode], now: float) -> str:
        """Note a failure here. Return the machine that was excluded for the same one, or ""."""
        is_new_here = self._first_started_at is not None and now < self._first_started_at + HOUR_S
        suspects = (node.machine for node in excluded if failure and node.failure == failure)
        machine = next(suspects, "") if is_new_here else ""
        if machine or self.has_followed(failure, now):
            self._seen_at[failure] = now
        return machine

    def has_followed(self, failure: str, now: float) -> bool:
        """Return whether this failure has followed its rank here within the last hour."""
        return failure in self._seen_at and now < self._seen_at[failure] + HOUR_S
