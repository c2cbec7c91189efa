"""Says when a Checkpointer's next checkpoint is due: after a number of steps, or after a time.

Every replica group keeps a schedule, though only one writes the checkpoints. So another group can
continue with it when that one dies.
"""

import time

from everstep.replica_groups.checkpoints.background import BackgroundSave

# A warning is logged when a checkpoint that is due has waited this long for the previous one.
WARN_OVERDUE_S = 10.0


class Schedule:
    """Decides after which steps a checkpoint is due.

    One is due at each multiple of `every_steps` or `keep_every`, and `every_s` seconds after the
    previous one. Any of the three may be None.
    """

    def __init__(
        self, *, every_steps: int | None, every_s: float | None, keep_every: int | None
    ) -> None:
        self._keep_every = keep_every
        self._every_steps = every_steps
        self._every_s = every_s
        # When the last scheduled checkpoint was taken, by whichever group.
        self._interval_began_at = time.monotonic()
        # Since when a checkpoint has been due, or None while no checkpoint is due. A checkpoint
        # stays due over several steps if the previous save still runs.
        self._overdue_since: float | None = None
        # When a checkpoint becomes due, this is set to the time of the previous one. That save has
        # had a whole interval, so it should exist by now, whichever group was to write it.
        self.expects_save_since: float | None = None

    @property
    def since_due_s(self) -> float:
        """The age of the last scheduled checkpoint in seconds, counted from when it was taken."""
        return time.monotonic() - self._interval_began_at

    def take_over(self, since_due_s: float) -> None:
        """Continue the schedule of the group or checkpoint whose state this group has loaded."""
        self._interval_began_at = time.monotonic() - since_due_s

    def is_due(self, step: int, latest_save: BackgroundSave | None) -> bool:
        """Return whether a save should begin after this committed step."""
        by_steps = self._every_steps is not None and step % self._every_steps == 0
        by_time = self._every_s is not None and self.since_due_s >= self._every_s
        is_kept = self._keep_every is not None and step % self._keep_every == 0
        if self._overdue_since is None and (by_steps or by_time or is_kept):
            self._overdue_since = time.monotonic()
            self.expects_save_since = self._interval_began_at
        if self._overdue_since is None:
            return False
        # A checkpoint is due. But while the previous save runs, it is put off to a later step.
        # A multiple of `keep_every` cannot be put off, since exactly that step must be saved.
        if is_kept or latest_save is None or latest_save.is_over:
            return True
        if time.monotonic() - self._overdue_since >= WARN_OVERDUE_S:
            latest_save.warn_late("the next one is due, and is waiting for it")
        return False

    def begin_interval(self) -> None:
        """Note that the checkpoint that was due is taken now, by whichever group."""
        self._overdue_since = None
        self._interval_began_at = time.monotonic()
