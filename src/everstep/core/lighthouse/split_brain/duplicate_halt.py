"""Halts a job while a second one trains under its name (rule V13 of docs/internals/protocol.md).

The duplicate job has a lighthouse of its own. The agents find it, and decide which of the
two continues (core/failover/duplicate_jobs.py). This file tells them how far our job has trained
(its `Course`), and whether the operator has chosen it with `everstep keep`. The halt is a failure
round whose Grant is held back, so nothing is lost.

A *holder* is a member of the quorum that has the job's state. The Course also says whether the job
has resumed after `everstep rollback`. Such a job repeats steps on purpose, so the agents must not
conclude that the other job has done its work already.
"""

from everstep.core.failover.messages import Course, DuplicateJob
from everstep.core.lighthouse.state import operator_advice
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import Persist


class DuplicateHalt:
    """Knows whether the job is halted, and what to tell the operator."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._duplicate: DuplicateJob | None = None
        self._is_kept = False

    def course(self) -> Course | None:
        """Return the job's progress, for the comparison with a duplicate job.

        It is None before the history's first step, and unless a connected holder stays in the job.
        """
        holders = self._staying_holders()
        quorums = self._state.quorums
        step = max((max(p.heartbeat.step, p.hello.report.step) for p in holders), default=0)
        if step <= quorums.start_step:
            # Before its first step, a job may not know yet that it has resumed after a rollback.
            return None
        commands = {peer.hello.command for peer in holders}
        return Course(
            command=commands.pop() if len(commands) == 1 else None,
            start_step=quorums.start_step,
            step=step,
            groups=len(holders),
            group=holders[0].member.replica_id,
            most_groups=quorums.most_groups,
            is_rolled_back=quorums.is_rolled_back or self._is_told_of_rollback(),
            is_kept=self._is_kept,
        )

    def see(self, duplicate: DuplicateJob | None) -> None:
        """Record the duplicate job that the agents have found. None means that there is none."""
        self._duplicate = duplicate
        if duplicate is None:
            self._is_kept = False

    def record_rollback(self) -> list[Persist]:
        """Journal a rollback of which only the groups that have read the checkpoint know."""
        state = self._state
        if state.quorums.is_rolled_back or not self._is_told_of_rollback():
            return []
        state.quorums.note_rollback()
        return [state.persist()]

    def _is_told_of_rollback(self) -> bool:
        return any(peer.heartbeat.is_rolled_back for peer in self._state.connected_holders())

    def choice(self) -> str:
        """Return the text that asks the operator to keep one job, or "" if ours need not halt."""
        if self._duplicate is None or (course := self.course()) is None:
            return ""
        return operator_advice.choice_of_job(self._state.config, course, self._duplicate)

    def can_keep(self, group: str) -> bool:
        """Return whether `everstep keep` with this group chooses this job over a duplicate."""
        names = (peer.member.replica_id for peer in self._staying_holders())
        return self._duplicate is not None and group in names

    def keep(self) -> None:
        """Note that the operator has chosen this job. The agents learn that from `course`."""
        self._is_kept = True

    def _staying_holders(self) -> list[Peer]:
        """Return the connected holders that are not leaving.

        So a job that is being stopped is neither halted nor preferred to its duplicate.
        """
        state = self._state
        return [peer for peer in state.connected_holders() if peer.member not in state.leaving]
