"""Decides whether a process that connects with training state in memory keeps that state.

Suppose that the lighthouse restarts with an old copy of its journal, or with none. The groups have
trained on, and now say Hello with a quorum that it does not know. Evicting them would destroy the
job's newest state. So a living group that knows more overrules the record (old_record.py). This is
rule G23 of docs/internals/protocol.md.

A process outside the quorum drops its state only in these cases:

- A connected member has the same state, or a later step of it.
- The state is *obsolete*: the job has finished with it, the operator has discarded it, or the job
  resumes from a checkpoint that has all its steps.

Otherwise the process is a stranger. The lighthouse refuses its Hello, but the stranger keeps its
state, trains on if it can, and says Hello again. No new history begins meanwhile. What follows
depends on the *served* state, which is that of the lighthouse's current quorum:

- If a connected member holds the served state, the served state and the strangers' state conflict.
  The operator chooses between them (conflicting_states.py).
- If no connected member holds it, the lighthouse adopts the strangers' newest quorum
  (strangers_quorum.py).

A state is identified by its *branch*, the chain of quorums that led to it. `a.continues(b)` means
that a is b, or descends from b. A group is *missed* if the job waits for it, because it may hold
state that the quorum lacks.
"""

import msgspec

from everstep.core.branches import Branch
from everstep.core.events import EventKind, of_member
from everstep.core.lighthouse.membership.history_start import STATE_DISCARDED
from everstep.core.lighthouse.split_brain import old_record, strangers_quorum
from everstep.core.lighthouse.split_brain.conflicting_states import StateConflicts
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect, Hello, Refused
from everstep.core.types import Log, QuorumId, RefusalCode

# This stands for the step of a checkpoint if there is none. It is below the step of every state.
_NO_CHECKPOINT = -1
# This is the refusal of a Hello, or None, and the effects that go with it.
HelloResult = tuple[Refused | None, list[Effect]]


class _UnseenState(msgspec.Struct):
    """The groups that were absent when the operator discarded the job's state.

    Suppose that group B is unreachable, and the operator starts a new history. If B connects later,
    it must drop its state. But the lighthouse may never have learned that state's branch, and so
    cannot mark it as obsolete. It recognises the state by the group's name instead.
    """

    # The groups that were missed when the operator discarded the state. None stands for all groups,
    # and is used if the lighthouse did not know which groups might hold state.
    missed: frozenset[str] | None
    # These groups have connected without state, so they no longer hold the state that was
    # discarded. If they bring state later, it is new, and is checked as usual.
    started_anew: set[str]

    def has(self, group: str) -> bool:
        """Return whether the state that this group brings counts as discarded."""
        was_missed = self.missed is None or group in self.missed
        return was_missed and group not in self.started_anew


class Strangers:
    """Checks every Hello before admission.py places its sender. Changes the shared JobState."""

    def __init__(self, state: JobState, conflicts: StateConflicts) -> None:
        self._state = state
        self._roster = state.roster
        self._conflicts = conflicts
        # This is set if the operator started a new history while absent groups might still have
        # held state. That state stays discarded until the job ends.
        self._discarded_unseen: _UnseenState | None = None
        # Whether the operator has told this very lighthouse process to start a new history.
        self._was_told_to_discard = False
        # The quorum for which `stop_awaiting_outdated_state` has last run.
        self._last_checked_quorum: QuorumId | None = None

    # ---- a Hello

    def check(self, hello: Hello, now: float) -> HelloResult:
        """Return the refusal, or None if the process may be admitted, and any effects."""
        state = self._state
        branch = _branch_of(hello)
        if branch is None:
            # The process has no training state, and is never refused here.
            if self._discarded_unseen is not None:
                self._discarded_unseen.started_anew.add(hello.report.member.replica_id)
            # The process may still have heard of a quorum that the record lacks. The record may
            # then be outdated, and the members of that quorum may hold training state.
            out = self._drop_record_if_outdated(hello, branch=None, now=now)
            out += old_record.miss_peers_of(state, hello, now)
            # This must come last. It records the Hello's quorum id as seen, and the two calls above
            # act only on an id that was not seen before.
            old_record.advance_ids_past(state, hello)
            return None, out
        state.holders.note_holding(hello.report.member.replica_id)
        result = self._check_state(hello, branch, now)
        old_record.advance_ids_past(state, hello)
        return result

    def _check_state(self, hello: Hello, branch: Branch, now: float) -> HelloResult:
        """Check a process that has state. `branch` is the chain of quorums that led to it."""
        state = self._state
        name = hello.report.member.replica_id
        is_member = self._is_member(hello, branch)
        if not is_member and self._is_obsolete(hello, branch):
            state.holders.stop_missing(name)
            return self._refuse_obsolete(hello)
        out = self._drop_record_if_outdated(hello, branch, now)
        if state.quorums.current is not None and (is_member or self._is_held_by_member(branch)):
            # No state is at risk, so admission.py takes over. It lets a member keep its place, and
            # evicts any other process, which then joins again.
            state.holders.stop_missing(name)
            return None, out
        out += self._note_stranger(hello, branch, now)
        newest, why = self._branch_to_adopt(now)
        if newest is not None:
            out += strangers_quorum.adopt_branch(state, newest, now)
            # The lighthouse now has another current quorum, so check the process again.
            refusal, more = self._check_state(hello, branch, now)
            return refusal, out + more
        detail = f"{why}. Group {name} keeps its state meanwhile"
        return Refused(RefusalCode.STRANGER, detail), out + self._conflicts.warn_members(now)

    def _branch_to_adopt(self, now: float) -> tuple[Branch | None, str]:
        """Return the strangers' branch that can be adopted now, or None and the reason."""
        # Nothing is adopted while the operator has to choose between conflicting states.
        if request_to_choose := self._conflicts.choice(now):
            return None, request_to_choose
        return strangers_quorum.branch_to_adopt(self._state, now)

    def _drop_record_if_outdated(
        self, hello: Hello, branch: Branch | None, now: float
    ) -> list[Effect]:
        """Forget the record's quorums if this process proves that the job has moved past them."""
        if not old_record.is_outdated(self._state, hello, branch):
            return []
        return old_record.drop_quorums(self._state, hello, now)

    def _is_member(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the process is in the current quorum, or has entered a proposed one."""
        state = self._state
        member = hello.report.member
        served = state.quorums.served
        # `branch.newest` is the quorum that the process is in. The process can be a member only if
        # that quorum was issued in the current history.
        if served is None or not state.quorums.issued.continues(branch):
            return False
        if branch.newest in state.quorums.proposals:
            # The process has entered a quorum that the lighthouse still lists as a proposal.
            return state.quorums.proposals[branch.newest].is_member(member)
        # A member reports the current quorum, or an earlier one if it has not yet switched.
        return served.continues(branch) and state.quorums.is_current(member)

    def _is_held_by_member(self, branch: Branch) -> bool:
        """Return whether a connected member holds this state, or a later step of it."""
        served = self._state.quorums.served
        return served is not None and served.continues(branch) and self._state.has_holder()

    def _is_obsolete(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the process's training state is obsolete, as defined at the file's top."""
        state = self._state
        if any(obsolete.continues(branch) for obsolete in state.holders.obsolete_branches):
            return True
        # The process's quorum is *known* if it was issued under this lighthouse's record.
        is_quorum_known = state.quorums.has_issued(hello.record_id, branch.newest)
        if is_quorum_known:
            # `is_state_discarded` is true from the operator's order `everstep new-history` until
            # the new history begins.
            return state.quorums.is_state_discarded or self._is_in_checkpoint(hello, branch)
        return self._is_unknown_state_discarded(hello.report.member.replica_id)

    def _is_unknown_state_discarded(self, group: str) -> bool:
        """Return whether the operator has discarded a state whose quorum the record never issued.

        Such a state may be newer than all that the record knows, so only the operator can make it
        obsolete.
        """
        # Until the new history begins, the operator's order covers every group. But the order must
        # have been given to this very lighthouse process. An order that was only read from the
        # journal may be older than the group's training state.
        if self._state.quorums.is_state_discarded and self._was_told_to_discard:
            return True
        # Once the new history has begun, the order covers only the groups that were absent when the
        # operator gave it.
        unseen = self._discarded_unseen
        return unseen is not None and unseen.has(group)

    def _is_in_checkpoint(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the job resumes from a checkpoint that has all of this process's steps."""
        state = self._state
        report = hello.report
        if state.quorums.current is None:
            # The next history will begin at the newest checkpoint that a joiner has loaded.
            joiners = filter(None, map(self._roster.of, state.joiners))
            start_step = max((peer.hello.start_step for peer in joiners), default=_NO_CHECKPOINT)
        elif branch.history == state.quorums.history:
            # The process belongs to the current history. That history began at the checkpoint, so
            # the checkpoint has none of the steps made since.
            return False
        else:
            # The process belongs to another history. Compare its step with the checkpoint from
            # which the current history began.
            start_step = state.quorums.start_step
        # Suppose that the checkpoint is of step 100, and the process reports step 100 too. If the
        # process still trains, it may have reached step 101 by now. So an equal step counts only if
        # the process cannot train at the moment (`is_unsettled`).
        return report.step < start_step or (report.step == start_step and report.is_unsettled)

    def _refuse_obsolete(self, hello: Hello) -> HelloResult:
        """Refuse a process whose state is obsolete. It ends, or joins again without state."""
        state = self._state
        member = hello.report.member
        if state.quorums.is_state_discarded:
            return Refused(RefusalCode.JOB_ENDED, STATE_DISCARDED), []
        # An evicted process joins again, and needs another group's state. That state comes from the
        # current quorum, or else from joiners that are about to start a new history.
        is_history_about_to_begin = bool(state.joiners) and not state.quorums.ended
        if state.quorums.current is None and not is_history_about_to_begin:
            # End the process. If it were evicted, it would start a new history itself, with the
            # stale weights that it has in memory.
            return Refused(
                RefusalCode.JOB_ENDED, "the job ended while this group was disconnected"
            ), []
        detail = f"the job has continued without the state of {member}; it will recover and rejoin"
        out: list[Effect] = [of_member(EventKind.MEMBER_EVICTED, member, evidence=detail)]
        incarnation = state.new_incarnation(out)  # may append a Persist to `out`
        return Refused(RefusalCode.EVICTED, detail, member, incarnation), out

    def _note_stranger(self, hello: Hello, branch: Branch, now: float) -> list[Effect]:
        """Remember a stranger, and wait for its peers too, since they may hold the same state."""
        state = self._state
        report = hello.report
        name = report.member.replica_id
        out: list[Effect] = []
        if name not in state.holders.strangers:
            fields = {"group": name, "step": report.step, "quorum": str(report.quorum_id)}
            out.append(Log("stranger refused", {**fields, "its_lighthouse": hello.record_id}))
        if state.quorums.ended:
            # The record says that the job has ended. The state of that ended run is obsolete, but a
            # stranger's state is not. So the stranger is of a later run than the record. Forget the
            # earlier run's end and its history.
            state.forget_history()
        are_more_missed = state.holders.note_stranger(hello, branch, now)
        return [state.persist(), *out] if are_more_missed else out

    # ---- state that is no longer waited for

    def stop_awaiting_outdated_state(self) -> None:
        """Stop waiting for the missed groups whose training state the job has moved past.

        This is called often, but acts only when the current quorum has changed.
        """
        state = self._state
        quorum_id = state.quorums.current.id if state.quorums.current is not None else None
        if quorum_id == self._last_checked_quorum:
            return
        self._last_checked_quorum = quorum_id
        if state.quorums.ended:
            # The operator's order to discard unseen state expires with the job.
            self._discarded_unseen = None
        # A missed group's training state is no longer needed if its branch is part of one of these:
        # - An obsolete branch.
        # - The served branch, provided that a connected member holds the served state.
        covering = list(state.holders.obsolete_branches)
        if state.quorums.served is not None and state.holders.missed and state.has_holder():
            covering.append(state.quorums.served)
        for name, missed in list(state.holders.missed.items()):
            if missed.branch is not None and any(b.continues(missed.branch) for b in covering):
                state.holders.stop_missing(name)

    def discard_all(self) -> None:
        """Mark all existing state as obsolete, since the operator starts a new history."""
        state = self._state
        self._was_told_to_discard = True
        if state.holders.are_unknown or state.holders.missed:
            self._discarded_unseen = _UnseenState(
                missed=None if state.holders.are_unknown else frozenset(state.holders.missed),
                started_anew={joiner.replica_id for joiner in state.joiners},
            )
        state.holders.discard_all(state.quorums.issued)


def _branch_of(hello: Hello) -> Branch | None:
    """Return the branch of this process's state, or None if it has no state."""
    lineage = hello.report.lineage
    quorum_id = hello.report.quorum_id
    if lineage is None or quorum_id is None:
        return None
    # Two processes may hold the same state, while only one of them has heard of a later restart of
    # the lighthouse and its *gap*, the quorum ids that the restart has skipped. Both must get equal
    # branches, so `up_to` drops the gaps that come after the process's quorum.
    return Branch(hello.record_id, lineage.history, quorum_id, hello.gaps).up_to(quorum_id)
