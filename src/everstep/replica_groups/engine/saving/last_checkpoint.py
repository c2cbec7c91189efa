"""Writes the checkpoint at the end of a job, if that is this group's task.

`Engine.end` calls this as the group leaves the job. The files are written by the script's
Checkpointer, which is `live_state.checkpoints` here.

Only one group writes, the *writer*. The writer is the first group in the quorum that has
contributed to the most recent step. The engine chooses a writer at every committed step. That group
may leave before the job ends, so this file chooses again.

A group never writes the last checkpoint in these three cases:

- The group was asked to leave, and the other groups train on.
- The group was told to end, because the other groups have finished the job.
- The group is torn: a transfer that was broken off has left it with only pieces of the job's
  training state.
"""

from everstep.replica_groups.engine.joining.recovering import Recovery
from everstep.replica_groups.engine.member.main_rank import MainRank
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.state.registry import Save


class LastCheckpoint:
    """This rank's part in the checkpoint of `step`, the most recent step that it knows of."""

    def __init__(
        self,
        step: int,
        runtime: MemberRuntime,
        live_state: LiveState,
        main_rank: MainRank,
        recovery: Recovery,
        committed_state: Save | None,
    ) -> None:
        """`committed_state` reads the state of `step`, if the script has moved on from there."""
        self._committed_state = committed_state
        self._step = step
        self._runtime = runtime
        self._live_state = live_state
        self._main_rank = main_rank
        self._recovery = recovery

    def write_before_leaving(self) -> None:
        """Write the checkpoint early, while this group is still a member of the quorum.

        The purpose is that the training state survives if the writer dies while it writes.

        This is used when another group has rejoined, whose loop may have steps left at the job's
        end. The rejoined group waits in its next step until the older groups have left, and then
        ends too (core/lighthouse/state/ending.py). So while the writer is still a member, the
        rejoined group stays alive with a copy of the training state.
        """
        # The quorum may still change, so the ranks of one group could each choose a different
        # writer now. A group of several ranks therefore keeps the writer of the most recent step.
        if self._runtime.group_size == 1:
            self._choose_writer_again()
        with self._runtime.timekeeper.section("checkpoint"):
            self._write(self._live_state.save)

    def write_after_leaving(self) -> None:
        """Write the checkpoint once this group has left the job."""
        # The group's view of the quorum no longer changes, so all its ranks choose the same writer.
        self._choose_writer_again()
        self._write(self._committed_state or self._live_state.save)

    def _choose_writer_again(self) -> None:
        """Work out whether this group is the writer now, and tell the Checkpointer."""
        if self._recovery.is_torn:
            return
        # `participating_rank` is this group's index among the step's contributors in the quorum.
        is_writer = self._main_rank.participating_rank(self._runtime) == 0
        # The Checkpointer learns who writes only through `step_committed`. So report the step a
        # second time. `is_due=False` keeps this call from asking for a periodic save.
        self._live_state.checkpoints.step_committed(self._step, is_due=False, is_first=is_writer)

    def _write(self, state: Save) -> None:
        """Write the job's last checkpoint, unless it exists or is another group's to write."""
        # `others_stay` is set if this group has left on request while the others train on, or was
        # told to end because they have finished. The normal end of a script does not set it.
        is_left_to_others = self._recovery.is_torn or self._runtime.view().others_stay
        # `end` takes a function that returns the training state, and writes only in the writer.
        # Given None, `end` writes nothing, and only waits for a save that is under way.
        self._live_state.checkpoints.end(None if is_left_to_others else state)
