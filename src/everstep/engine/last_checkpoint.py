"""Writes the checkpoint at the end of a job, if that is this group's task.

`Engine.end` calls this as the group leaves the job. Only one group writes, the *writer*. Of the
groups that made the most recent step and are still in the quorum, the writer is the first. The
engine chooses a writer at every committed step. That group may leave before the job ends, so this
file chooses again.

A group never writes in these three cases. The flag `replica.others_stay` marks the first two.

- The group was asked to leave, and the other groups train on.
- The group was told to end, because the other groups have finished the job.
- The group is *torn*: a transfer that was broken off has left it with only pieces of the job's
  training state.
"""

from everstep.engine.live_state import LiveState
from everstep.engine.main_rank import MainRank
from everstep.engine.presence import Presence
from everstep.engine.recovering import Recovery


class LastCheckpoint:
    """This rank's part in the checkpoint of `step`, the most recent step that it knows of."""

    def __init__(
        self,
        step: int,
        presence: Presence,
        live_state: LiveState,
        main_rank: MainRank,
        recovery: Recovery | None,
    ) -> None:
        """`recovery` is None if the Manager has failed while it started."""
        self._step = step
        self._presence = presence
        self._live_state = live_state
        self._main_rank = main_rank
        self._recovery = recovery

    def write_before_leaving(self) -> None:
        """Write the checkpoint early, while this group is still a member of the quorum.

        This is for a quorum in which another group has *returned*: it has rejoined after a failure.
        The returned group's loop may run past the job's end. That group then waits in its next step
        until the older groups have left (core/lighthouse/ending.py).

        By writing before it leaves, the writer keeps the returned group waiting. If the writer dies
        while it writes, the returned group still holds the training state.
        """
        # Only a group of one rank can safely choose again now. The quorum may still change, so
        # several ranks could choose different writers. They keep the most recent step's choice.
        if self._presence.group_size == 1:
            self._choose_writer_again()
        with self._presence.timekeeper.section("checkpoint"):
            self._write()

    def write_after_leaving(self) -> None:
        """Write the checkpoint once this group has left the job."""
        # The group's view of the quorum no longer changes, so all its ranks choose the same writer.
        self._choose_writer_again()
        self._write()

    def _choose_writer_again(self) -> None:
        """Work out whether this group is the writer now, and tell `checkpoints`."""
        if self._is_torn:
            return
        is_first = self._main_rank.participating_rank(self._presence) == 0
        # Only `step_committed` can tell `checkpoints` whether this group is the writer. So report
        # the step a second time. `is_due=False` keeps this call from asking for a periodic save.
        self._live_state.checkpoints.step_committed(self._step, is_due=False, is_first=is_first)

    def _write(self) -> None:
        """Write the job's last checkpoint, unless it exists or is another group's to write."""
        is_left_to_others = self._is_torn or self._presence.replica.others_stay
        # With None, `end` writes nothing, and only waits for a save that is under way.
        self._live_state.checkpoints.end(None if is_left_to_others else self._live_state.save)

    @property
    def _is_torn(self) -> bool:
        return self._recovery is not None and self._recovery.is_torn
