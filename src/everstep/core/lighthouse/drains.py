"""Handles drains: requests that a group leave at a step boundary.

A request comes from the member itself, or from the operator, who may also stop the whole job.
lighthouse.py passes it on. The member is then noted in JobState's `leaving`, and trains on until
the members adopt a proposal without it (proposals.py).

The job would end with its last members, so they may first wait for a successor: a new group that
copies their state (handover.py). This file sets how long they wait for one to connect (rule G13 of
docs/internals/protocol.md).
"""

from everstep.core.events import EventKind, of_member
from everstep.core.lighthouse.failures.failure_rounds import FailureRounds
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect
from everstep.core.types import Cause, Log, MemberId

# When the operator drains the last group, that group waits for a successor. A successor has to
# start first, so the wait is long: this factor times the `drain_grace_s` of the group's Manager.
SUCCESSOR_WAIT_FACTOR = 3
# A *reader* is a group that fetches a member's weights before it says Hello (donors.py). It sends
# AskDonor to learn which member to fetch from, and repeats that within this time while it fetches.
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
        """Have the group leave, while the job continues if it can."""
        out: list[Effect] = []
        # `known_as` lists the group's incarnations that are in the quorum or in a proposal.
        for member in list(self._state.quorums.known_as(group)):
            peer = self._state.roster.of(member)
            grace_s = peer.hello.drain_grace_s if peer else 0.0
            out += self._drain(member, now, successor_wait_s=SUCCESSOR_WAIT_FACTOR * grace_s)
        return out

    def stop_group(self, group: str, now: float) -> list[Effect]:
        """Have the group leave because the whole job is to stop. It waits for no successor."""
        state = self._state
        # When the operator stops the job, this method is called for each group, even an absent one.
        # Only a call for a group in the current quorum marks the job as stopped.
        is_in_quorum = any(map(state.quorums.is_current, state.quorums.known_as(group)))
        if is_in_quorum:
            # From now on the proposer lets every member go, and admits no joiner.
            self._proposer.stop()
        out: list[Effect] = []
        for member in list(state.quorums.known_as(group)):
            out += self._drain(member, now, successor_wait_s=0.0)
        return out

    def declare_group_dead(self, group: str, now: float) -> list[Effect]:
        """Declare an absent group dead, so that the job no longer waits for its state."""
        state = self._state
        if not state.quorums.known_as(group):
            # The group is in no quorum or proposal. It is enough to note that it holds no state.
            state.holders.mark_stateless(group)
            return [state.persist(), Log("group declared dead", {"group": group})]
        # The group is in the quorum or in a proposal. Act as if its process had exited.
        out: list[Effect] = []
        for member in list(state.quorums.known_as(group)):
            state.detector.forget(member)
            why = "an operator declared it permanently lost"
            out += self._rounds.suspect(member, Cause.PROCESS_EXITED, why, now)
            out += self._rounds.try_grant(now)
        return out

    # ---- the member asks

    def drain_member(self, member: MemberId, now: float) -> list[Effect]:
        """Have the member leave, at its own request."""
        return self._drain(member, now, successor_wait_s=self._wait_for_reader_s(member, now))

    def note_reader(self, now: float) -> None:
        """Note that a reader has been given a donor, and so is fetching the state."""
        self._reader_expected_until = now + READER_TIMEOUT_S

    def _wait_for_reader_s(self, member: MemberId, now: float) -> float:
        """Return how long a member that asks to leave waits for a reader's Hello.

        Suppose that the last member asks to leave while a reader fetches its state. The reader's
        next AskDonor then finds no donor, and the reader says Hello at once. The member waits for
        that Hello, so that the reader can become its successor.
        """
        is_reader_expected = now < self._reader_expected_until
        # A member that is leaving already, and asks to leave again, wants to go without waiting.
        is_first_request = member not in self._state.leaving
        return READER_TIMEOUT_S if is_reader_expected and is_first_request else 0.0

    # ---- whoever has asked

    def _drain(self, member: MemberId, now: float, *, successor_wait_s: float) -> list[Effect]:
        """Have the member leave at a step boundary.

        If all members are then leaving, a successor has `successor_wait_s` to connect.
        """
        state = self._state
        if not state.quorums.is_current(member):
            # A joiner that wants to leave needs no proposal, and leaves by itself.
            return []
        if member in state.leaving:
            # A repeated request has an effect only if it asks the member to leave without waiting.
            return self._cut_wait_short(now) if successor_wait_s == 0 else []
        state.begin_leaving(member)
        assert state.quorums.current is not None
        are_all_leaving = len(state.leaving) >= len(state.quorums.current.members)
        self._proposer.handover.successor_deadline = (
            now + successor_wait_s if are_all_leaving and successor_wait_s else None
        )
        event = of_member(EventKind.DRAIN_ASKED, member, quorum=state.quorums.current)
        # The request must survive a restart of the lighthouse, since the operator does not send it
        # again. Both paths below therefore write the journal.
        proposal_effects = self._proposer.propose(now)
        if proposal_effects:
            # The effects of a proposal include that write.
            return [event, *proposal_effects]
        return [event, state.persist()]

    def _cut_wait_short(self, now: float) -> list[Effect]:
        """Let the last members go without waiting any longer for a successor to connect.

        For example, the operator has drained the last member, which now waits for a successor. Then
        the member's node is preempted, so the member asks to leave at once.

        A successor that has connected already still gets a short time to get ready (handover.py).
        Exception: if the operator has stopped the job, all members go regardless of any successor.
        """
        has_wait_to_cancel = self._proposer.handover.successor_deadline is not None
        # A stopped job needs the proposal that lets all members go, even with no wait to cancel.
        if has_wait_to_cancel or self._proposer.is_stopped:
            self._proposer.handover.successor_deadline = None
            return self._proposer.propose(now)
        return []
