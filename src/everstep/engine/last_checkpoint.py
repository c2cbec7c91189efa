"""Writes the checkpoint at the end of a job, if that is this group's task.

`Engine.end` calls this as the group leaves the job. The *writer* is the first of the groups that
made the last step and are still there. A group writes nothing in these cases:

- It has left on request while the others train on, or was ended because they have finished the job.
  Both set `others_stay`.
- It is *torn*: a transfer that was broken off has left it with only pieces of the job's state.
"""

from everstep.engine.live_state import LiveState
from everstep.engine.main_rank import MainRank
from everstep.engine.presence import Presence
from everstep.engine.recovering import Recovery


class LastCheckpoint:
    """This rank's part in the checkpoint of `step`, the last step that it knows of."""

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

        Use this if the quorum has groups that have returned after a failure. Their loops may run
        past the job's end, so they wait in a further step until the older groups have finished and
        left (core/lighthouse/ending.py). That does not set `others_stay` here. If this group dies
        while it writes, they still hold the state.
        """
        # A group of several ranks keeps the writer that was chosen at the last step. The quorum may
        # still change, so if its ranks chose again now, they could choose different writers.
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
        """Choose the writer. The group that was chosen at the last step may have left since."""
        if self._is_torn:
            return
        is_first = self._main_rank.participating_rank(self._presence) == 0
        # `checkpoints` learns who writes only through `step_committed`, so this reports the last
        # step a second time. With `is_due=False` that asks for no periodic save.
        self._live_state.checkpoints.step_committed(self._step, is_due=False, is_first=is_first)

    def _write(self) -> None:
        """Write the job's last checkpoint, unless it exists or is another group's to write."""
        is_left_to_others = self._is_torn or self._presence.replica.others_stay
        # With None, `end` writes nothing, and only waits for a save that is under way.
        self._live_state.checkpoints.end(None if is_left_to_others else self._live_state.save)

    @property
    def _is_torn(self) -> bool:
        return self._recovery is not None and self._recovery.is_torn
