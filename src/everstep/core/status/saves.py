"""Works out from the members' heartbeats whether a job's checkpoints are written.

One group writes them, and reports each success and each failure. But a writer that dies while it
saves reports nothing, and the next writer may die of the same cause. So every member also says how
old the newest checkpoint may be by the job's schedule. If there is none that new, the checkpoints
are *overdue*.
"""

from typing import NamedTuple

from everstep.core.messages import Heartbeat
from everstep.core.status.explanation import span

# A checkpoint that began this much earlier than expected still counts. The groups' clocks, and the
# delays of their heartbeats, differ a little.
TOLERANCE_S = 5.0
# A missing checkpoint has this long to turn up, plus this factor times the job's longest save.
PATIENCE_S = 30.0
PATIENCE_FACTOR = 2.0


class _Failure(NamedTuple):
    began_at: float
    why: str


class _Missing(NamedTuple):
    """The job lacks a checkpoint of `expected_at` or later. That was first noticed at `since`."""

    expected_at: float
    since: float


class Saves:
    """The checkpoints of one history. Times are on the lighthouse's monotonic clock."""

    def __init__(self) -> None:
        # When the newest complete checkpoint was begun.
        self.saved_at: float | None = None
        self.folder = ""
        self._failure: _Failure | None = None
        self._longest_save_s = 0.0
        # Checkpoints that came due before the first heartbeat are not checked. Their writer may
        # have told an earlier lighthouse of them.
        self._first_heartbeat_at: float | None = None
        self._missing: _Missing | None = None
        # The folder of the previous history and why its saves have failed, until this one steps.
        self._inherited: tuple[str, str] | None = None

    def inherit(self, previous: Saves, now: float) -> None:
        """Keep the previous history's failure, since a restart of the job repairs no storage."""
        why = previous.failure(now)
        self._inherited = previous._inherited or ((previous.folder, why) if why else None)

    def record_heartbeat(self, beat: Heartbeat, now: float) -> None:
        """Keep the newest checkpoint and the newest failed save, whichever members report them."""
        if self._first_heartbeat_at is None:
            self._first_heartbeat_at = now
        self.folder = beat.saves_to or self.folder
        # A group that waits to join does not know whether the job saves.
        if beat.steps:
            self._adopt_inherited(beat, now)
        # An age of 0 means that the member knows of none.
        if beat.saved_s_ago:
            self._note_saved(now - beat.saved_s_ago, now)
        if beat.failed_save is not None:
            age_s, why = beat.failed_save
            if self._failure is None or now - age_s > self._failure.began_at:
                self._failure = _Failure(now - age_s, why)
        if self._missing is None and beat.save_expected_s_ago:
            self._missing = _Missing(now - beat.save_expected_s_ago - TOLERANCE_S, since=now)
        if self._missing is not None and self._known_good_at >= self._missing.expected_at:
            self._missing = None

    def _adopt_inherited(self, beat: Heartbeat, now: float) -> None:
        """Date the inherited failure after the resume, which a member reports as if it were a save."""
        if self._inherited is None:
            return
        folder, why = self._inherited
        self._inherited = None
        # Another script may have been started under the job's name, and may save nothing.
        if beat.saves_to == folder and (folder or beat.saved_s_ago):
            self._failure = _Failure(now, why)

    def _note_saved(self, saved_at: float, now: float) -> None:
        # Each heartbeat repeats the newest checkpoint, with a slightly different time.
        if saved_at > self._known_good_at + TOLERANCE_S:
            self._longest_save_s = max(self._longest_save_s, now - saved_at)
        if self.saved_at is None or saved_at > self.saved_at:
            self.saved_at = saved_at

    @property
    def _known_good_at(self) -> float:
        """When the newest checkpoint was begun, or the first heartbeat came if that is later."""
        return max(self._first_heartbeat_at or 0.0, self.saved_at or 0.0)

    def failure(self, now: float) -> str:
        """Return why the job's newest checkpoint was not written, or "" if none is missing."""
        if self._inherited is not None:
            return self._inherited[1]
        failure = self._failure
        if failure is not None and (self.saved_at is None or failure.began_at > self.saved_at):
            return failure.why
        patience_s = PATIENCE_S + PATIENCE_FACTOR * self._longest_save_s
        if self._missing is None or now < self._missing.since + patience_s:
            return ""
        return (
            "checkpoints are overdue, and none has been completed for "
            f"{span(now - self._known_good_at)}. Either the storage is slow, or the group that "
            "writes them dies during the save, for example because it lacks the host memory for a "
            "copy of its state"
        )
