"""Ends a job once its members have left on purpose (rule G26 of docs/internals/protocol.md).

lighthouse.py calls `end_if_all_left` at each tick. The decision rests on these parts of the
JobState:

    current     the current quorum
    departed    maps each member that has said Goodbye to whether it held the weights then
    leaving     the members that were asked to leave
    suspects    maps each member that seems to have failed to the cause of the suspicion
    round       the open failure round, if any; its `reports` are the members' answers so far

The job is *finished* if a member of its final quorum has reached the end of the training. Otherwise
the job is only *stopped*. The groups that still wait to join are told which of the two it is. How a
restarted group learns where the training ends is another matter (ending.py).
"""

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.lighthouse.membership.history_start import (
    JOB_FINISHED,
    SIGNS_OF_DEATH,
    HistoryStart,
)
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.suspects import may_reconnect
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import Effect, Refused
from everstep.core.types import MemberId, OrderedSet, RefusalCode

ENDED_MEANWHILE = Refused(RefusalCode.JOB_ENDED, "the job ended while this group was joining it")


class JobEnd:
    """Decides when the job has ended, and then clears the shared JobState for a next history."""

    def __init__(
        self, state: JobState, history_start: HistoryStart, workers: WorkerRegistry
    ) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        self._detector = state.detector
        self._history_start = history_start
        self._workers = workers
        # Once every member has left or is absent, the job ends at this time unless one comes back.
        self._ends_at: float | None = None

    def next_deadline(self) -> float | None:
        return self._ends_at

    def extend_deadline(self, seconds: float) -> None:
        if self._ends_at is not None:
            self._ends_at += seconds

    def end_if_all_left(self, now: float) -> list[Effect]:
        """End the job when every member has left, or has failed and not come back."""
        if not self._is_everybody_absent():
            self._ends_at = None
            return []
        # A member whose link has closed without a Goodbye counts as absent, but may still be alive.
        # Give such members time to come back and train on.
        if may_reconnect(self._state):
            self._ends_at = self._ends_at or now + self._state.config.reconnect_timeout_s
            if now < self._ends_at:
                return []
        return self.end_job(now)

    def _is_everybody_absent(self) -> bool:
        """Return whether nobody remains to train, and at least one member has left on purpose."""
        state = self._state
        if state.quorums.current is None:
            return False
        if not state.quorums.current.members:
            # The last members have all left at one step boundary.
            return True
        # This method runs at every tick. So first try a cheap test, which rules out the end
        # without iterating over the members.
        if self._absent_at_most() < len(state.quorums.current.members):
            return False
        # At least one member must have said Goodbye while it held the weights. If all holders have
        # failed instead, the job has not ended, and history_start.py decides how it continues.
        if not any(state.departed.values()):
            return False
        members = state.quorums.current.member_ids
        is_job_finished = any(map(self._has_finished, members))
        # A member is absent if it has said Goodbye, or shows a sign of death. Silence is not such a
        # sign. In a finished job, a member that still waits for the weights counts as absent too,
        # since it has nothing left to train.
        return all(
            m in state.departed
            or state.suspicions.suspects.get(m) in SIGNS_OF_DEATH
            or (is_job_finished and self._waits_for_weights(m))
            for m in members
        )

    def _absent_at_most(self) -> int:
        """Return an upper bound on the number of members that are absent.

        Every member that is absent is in at least one of the three collections that are counted
        here.
        """
        state = self._state
        reports = state.suspicions.round.reports if state.suspicions.round is not None else ()
        return len(state.departed) + len(state.suspicions.suspects) + len(reports)

    def _has_finished(self, member: MemberId) -> bool:
        """Return whether the member has said Goodbye with the weights, and was not asked to leave.

        That is taken to mean that its script has reached the end of the training, even if the
        Goodbye does not say so.
        """
        has_left_with_weights = self._state.departed.get(member, False)
        return has_left_with_weights and member not in self._state.leaving

    def _waits_for_weights(self, member: MemberId) -> bool:
        """Return whether the member has said in the open failure round that it has no weights.

        At the job's end this happens as follows. The vote on the final step lets a joiner in. The
        other members then leave, so nobody sends the weights to the new member.
        """
        round_ = self._state.suspicions.round
        report = round_.reports.get(member) if round_ is not None else None
        return report is not None and not report.has_state

    def end_job(self, now: float) -> list[Effect]:
        """Refuse the groups that still wait, and write the end to the journal."""
        state = self._state
        self._ends_at = None
        out: list[Effect] = []
        members = state.quorums.member_ids
        finishers = OrderedSet(m.replica_id for m in members if self._has_finished(m))
        # A group may have finished while the others trained on. It is no longer in `members`.
        earlier_finishers = state.ending.finished
        # The worker registry needs the finished groups to refuse restarts that come too late.
        # Without `finishers` the job is only stopped, and the registry gets no groups, not even
        # earlier ones.
        self._workers.job_ended([*finishers, *earlier_finishers] if finishers else (), now)
        # The job is over, so refuse the joiners and members that still wait for the weights.
        # The exception is a joiner whose own group has finished: its script trains a second time.
        # It stays a joiner, and waits for the other groups to begin again too.
        all_finishers = {*finishers, *earlier_finishers}
        refused = [member for member in self._joiners if member.replica_id not in all_finishers]
        refused += [
            member
            for member in members
            if member not in state.departed and self._waits_for_weights(member)
        ]
        out += self._roster.send(JOB_FINISHED if finishers else ENDED_MEANWHILE, refused)
        for member in state.quorums.known_members:
            # Stop watching the disconnected members only. A connected one may still send messages.
            if not self._roster.is_connected(member):
                self._detector.forget(member)
        for member in refused:
            state.stop_joining(member)
        ended_history = state.quorums.history
        # The weights of all quorums of this history (`issued`) are obsolete now.
        state.holders.mark_obsolete(state.quorums.issued)
        out += self._history_start.forget_history(keep=tuple(self._joiners))
        # The journal must say which history has ended.
        state.quorums.note_end_of(ended_history)
        return [
            *out,
            state.persist(),
            Publish(JobEvent(kind=EventKind.JOB_ENDED, evidence="every member left")),
        ]
