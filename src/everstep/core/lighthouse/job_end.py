"""Ends a job once its members have left on purpose (rule G9 of docs/protocol.md).

lighthouse.py calls `end_if_all_left` at each tick. A member that has said Goodbye is in JobState's
`departed`, with whether it held the state then. One that was asked to leave is in `leaving`.

The job is *finished* if one of its last members has reached the end of the training, and otherwise
it is only stopped. The groups that still wait to join are told which of the two it is. How a
restarted group learns where the training ends is another matter (ending.py).
"""

from everstep.core.lighthouse.founding import JOB_FINISHED, SIGNS_OF_DEATH, Founding
from everstep.core.lighthouse.lighthouse_state import JobState
from everstep.core.lighthouse.suspects import may_return
from everstep.core.lighthouse.worker_book import WorkerBook
from everstep.core.messages import Effect, Publish, Refused
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import MemberId, OrderedSet, RefusalCode

ENDED_MEANWHILE = Refused(RefusalCode.JOB_ENDED, "the job ended while this group was joining it")


class JobEnd:
    """Decides when the job has ended, and then clears the shared JobState for a next history."""

    def __init__(self, state: JobState, founding: Founding, workers: WorkerBook) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        self._detector = state.detector
        self._founding = founding
        self._workers = workers
        # Once every member has left or is gone, the job ends at this time unless one comes back.
        self._ends_at: float | None = None

    def next_deadline(self) -> float | None:
        return self._ends_at

    def extend_deadline(self, seconds: float) -> None:
        if self._ends_at is not None:
            self._ends_at += seconds

    def end_if_all_left(self, now: float) -> list[Effect]:
        """End the job when every member has left, or has failed and not come back."""
        if not self._has_everybody_gone():
            self._ends_at = None
            return []
        # Members that have not said Goodbye may only have lost their links. They get time to come
        # back and train on.
        if may_return(self._state):
            self._ends_at = self._ends_at or now + self._state.config.return_timeout_s
            if now < self._ends_at:
                return []
        return self._end_job(now)

    def _has_everybody_gone(self) -> bool:
        """Return whether nobody remains to train, and at least one member has left on purpose."""
        state = self._state
        if state.current is None:
            return False
        if not state.current.members:
            # The last members have all left at one step boundary.
            return True
        if self._gone_at_most() < len(state.current.members):
            # Fast path: nearly every message gets here, so it must not iterate over the members.
            return False
        # At least one member must have said Goodbye while it held the state. If all holders have
        # failed instead, the job has not ended, and founding.py decides how it goes on.
        if not any(state.departed.values()):
            return False
        members = state.current.member_ids
        is_finished = any(map(self._has_finished, members))
        return all(
            m in state.departed
            or state.suspects.get(m) in SIGNS_OF_DEATH
            or (is_finished and self._lacks_state(m))
            for m in members
        )

    def _gone_at_most(self) -> int:
        """Return an upper bound on the number of members that are gone.

        A member that is gone has departed, is a suspect, or has answered the round without state.
        """
        state = self._state
        reports = state.round.reports if state.round is not None else ()
        return len(state.departed) + len(state.suspects) + len(reports)

    def _has_finished(self, member: MemberId) -> bool:
        """Return whether the member has said Goodbye with the state, and was not asked to leave.

        That is taken to mean that its script has reached the end of the training, even if the
        Goodbye does not say so.
        """
        has_left_with_state = self._state.departed.get(member, False)
        return has_left_with_state and member not in self._state.leaving

    def _lacks_state(self, member: MemberId) -> bool:
        """Return whether the member has answered the open round without state.

        At the job's end this means that it joined with the last vote, and nobody was left to send
        it the state.
        """
        report = self._state.round.reports.get(member) if self._state.round is not None else None
        return report is not None and not report.has_state

    def _end_job(self, now: float) -> list[Effect]:
        """Refuse the groups that still wait, and write the end to the journal."""
        state = self._state
        self._ends_at = None
        out: list[Effect] = []
        members = state.current.member_ids if state.current is not None else ()
        finishers = OrderedSet(m.replica_id for m in members if self._has_finished(m))
        # Groups that finished before the others are not in `members`: a Grant has removed them.
        earlier_finishers = state.ending.finished
        # If none of the last members has finished, the job counts as stopped, and not as finished.
        self._workers.job_ended([*finishers, *earlier_finishers] if finishers else (), now)
        # A joiner whose group has finished belongs to a script that trains a second time. It stays
        # a joiner, and waits for the other groups to begin again too. Everybody else who waits to
        # get the state is refused, since the job is over.
        all_finishers = {*finishers, *earlier_finishers}
        waiting = [member for member in self._joiners if member.replica_id not in all_finishers]
        waiting += [
            member
            for member in members
            if member not in state.departed and self._lacks_state(member)
        ]
        out += self._roster.send(JOB_FINISHED if finishers else ENDED_MEANWHILE, waiting)
        for member in state.known_members:
            # A connected member stays watched, since it may still send messages.
            if not self._roster.is_connected(member):
                self._detector.forget(member)
        for member in waiting:
            self._joiners.discard(member)
        ended_history = state.history
        # The state of every quorum that this history has issued is obsolete now.
        state.mark_obsolete(state.issued)
        out += self._founding.forget_history(keep=tuple(self._joiners))
        # `forget_history` has reset these two fields, but the journal must say which history ended.
        state.history = ended_history
        state.ended = True
        return [
            *out,
            state.persist(),
            Publish(JobEvent(kind=EventKind.JOB_ENDED, evidence="every member left")),
        ]
