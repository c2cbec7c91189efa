"""Handles requests that a group leave at a step boundary, which is called a *drain*.

A request comes from the member itself, or from the operator, who may also stop the whole job.
lighthouse.py passes it on. The member is then noted in JobState's `leaving`, and trains on until
the members adopt a proposal without it (proposals.py).

The job ends with its last member. So that member may wait for a *successor*, a group that takes
over the state (handover.py). This file sets the length of that wait (rule G5 of docs/protocol.md).
"""

from everstep.core.lighthouse.failure_rounds import FailureRounds
from everstep.core.lighthouse.lighthouse_state import JobState
from everstep.core.lighthouse.proposals import Proposer
from everstep.core.messages import Cause, Effect, Log
from everstep.core.status.events import EventKind, of_member
from everstep.core.types import MemberId

# When the last group is drained, it waits for another group to take over the state. The wait is its
# `drain_grace_s` times this factor, because the other group has to start first.
SUCCESSOR_WAIT_FACTOR = 3
# A *reader* is a group that fetches a member's state before it says Hello (donors.py). While it
# fetches, it repeats its AskDonor within this time.
READER_TIMEOUT_S = 3.0


class Drains:
    """Acts on the requests to leave one job. Changes the shared JobState."""

    def __init__(self, state: JobState, rounds: FailureRounds, proposer: Proposer) -> None:
        self._state = state
        self._rounds = rounds
        self._proposer = proposer
        # Until this time, some reader may still be fetching a member's state (READER_TIMEOUT_S).
        self._reader_expected_until = 0.0

    # ---- the operator asks

    def drain_group(self, group: str, now: float) -> list[Effect]:
        """Have the group leave, while the job goes on if it can."""
        out: list[Effect] = []
        for member in list(self._state.known_as(group)):
            peer = self._state.roster.of(member)
            grace_s = peer.hello.drain_grace_s if peer else 0.0
            out += self._drain(member, now, successor_wait_s=SUCCESSOR_WAIT_FACTOR * grace_s)
        return out

    def stop_group(self, group: str, now: float) -> list[Effect]:
        """Have the group leave because the whole job is to stop. It waits for no successor."""
        state = self._state
        if any(map(state.is_current, state.known_as(group))):
            self._proposer.stop()
        out: list[Effect] = []
        for member in list(state.known_as(group)):
            out += self._drain(member, now, successor_wait_s=0.0)
        return out

    def give_up_group(self, group: str, now: float) -> list[Effect]:
        """Take an absent group for dead, so that the job no longer waits for its state."""
        state = self._state
        # If the group is in no quorum or proposal, there is no member to suspect.
        if not state.known_as(group):
            state.note_gone(group)
            return [state.persist(), Log("group given up", {"group": group})]
        out: list[Effect] = []
        for member in list(state.known_as(group)):
            state.detector.forget(member)
            why = "the operator says that it is gone"
            out += self._rounds.suspect(member, Cause.PROCESS_EXITED, why, now)
            out += self._rounds.try_grant(now)
        return out

    # ---- the member asks

    def drain_member(self, member: MemberId, now: float) -> list[Effect]:
        """Have the member leave, as it has asked itself."""
        return self._drain(member, now, successor_wait_s=self._wait_for_reader_s(member, now))

    def note_reader(self, now: float) -> None:
        """Note that a reader has been given a donor, and so is fetching the state."""
        self._reader_expected_until = now + READER_TIMEOUT_S

    def _wait_for_reader_s(self, member: MemberId, now: float) -> float:
        """Return how long a member that asks to leave waits for a reader's Hello.

        Suppose that the last member asks to leave while a reader fetches its state. The reader's
        next AskDonor then finds no donor, and the reader says Hello at once. The member waits for
        that Hello, so that the reader can take over and the job does not end.

        A member that is leaving already gets no further wait.
        """
        is_reader_expected = now < self._reader_expected_until
        return READER_TIMEOUT_S if is_reader_expected and member not in self._state.leaving else 0.0

    # ---- whoever has asked

    def _drain(self, member: MemberId, now: float, *, successor_wait_s: float) -> list[Effect]:
        """Have the member leave at a step boundary.

        If it is the last one to leave, it waits `successor_wait_s` for a group to take over.
        """
        state = self._state
        if not state.is_current(member):
            # A joiner that wants to leave needs no proposal, and leaves by itself.
            return []
        if member in state.leaving:
            # A repeated request has an effect only if it asks the member to leave without waiting.
            return self._cut_wait_short(now) if successor_wait_s == 0 else []
        state.leaving.add(member)
        assert state.current is not None
        is_last = len(state.leaving) >= len(state.current.members)
        self._proposer.handover.successor_deadline = (
            now + successor_wait_s if is_last and successor_wait_s else None
        )
        event = of_member(EventKind.DRAIN_ASKED, member, quorum=state.current)
        # The operator asks only once, so the request must get into the journal.
        proposal_effects = self._proposer.propose(now)
        if proposal_effects:
            # These effects include a write of the journal.
            return [event, *proposal_effects]
        return [event, state.persist()]

    def _cut_wait_short(self, now: float) -> list[Effect]:
        """End a leaver's wait, because a repeated request asks it to leave without waiting.

        For example, the operator stops the job, or the leaver asks because its node is preempted.
        """
        awaits_successor = self._proposer.handover.successor_deadline is not None
        # A leaver may also wait for joiners. Only a stop of the job ends that wait.
        if awaits_successor or self._proposer.is_stopped:
            self._proposer.handover.successor_deadline = None
            return self._proposer.propose(now)
        return []
