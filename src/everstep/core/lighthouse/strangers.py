"""Decides whether a process that connects with training state in memory keeps that state.

The *record* is what the lighthouse's journal has of the job. A *branch* is the sequence of quorums
that led to a state (core/branches.py). The *served* state is the one of the current quorum.

These are rules G10 to G12 of docs/protocol.md. A living group that knows more overrules the record.
A process outside the quorum must drop its state only if a living member has the same or a later
state, the job has finished with that state, or the operator has given it up. Otherwise the process
is a *stranger*: it keeps its state, trains on if it can, and repeats its Hello. Meanwhile the job
does not begin anew.

If no connected member holds the served state, the lighthouse takes over the strangers' newest
quorum, once every member of that quorum is here or gone for certain. A majority is not enough,
because a missing member may have gone on alone. A member that is gone may have passed its state on
to a group that joined later. So a lighthouse that has lost its record first waits for such groups.

If a member does hold it, the served state and the strangers' are *rivals*, and the operator chooses
between them.

In JobState, `issued` is the branch of all quorums that the record has issued, and `missed` has the
groups that may hold state outside of the current quorum.
"""

import msgspec

from everstep.core.branches import Branch
from everstep.core.lighthouse import way_out
from everstep.core.lighthouse.founding import GIVEN_UP
from everstep.core.lighthouse.lighthouse_state import JobState, Missed, Stranger
from everstep.core.lighthouse.reconfiguration import Reconfigurer
from everstep.core.lighthouse.way_out import Rival
from everstep.core.messages import Close, Effect, Hello, Log, Refused, Waiting
from everstep.core.status.events import EventKind, of_member
from everstep.core.types import Quorum, QuorumId, RefusalCode

# This is below every step that a process with state can report.
_NO_CHECKPOINT = -1
# A verdict is the refusal of a Hello, or None, and the effects that go with it.
Verdict = tuple[Refused | None, list[Effect]]


class _UnseenState(msgspec.Struct):
    """The groups whose state the operator has given up before anybody had seen it.

    No branch identifies that state, so it is recognised by the group's name alone.
    """

    # The groups that were missed when the operator gave the state up, or None if nobody knew which
    # groups exist.
    missed: frozenset[str] | None
    # These groups have restarted. So state that turns up under their names need not be the state
    # that was given up.
    started_anew: set[str]

    def has(self, group: str) -> bool:
        was_missed = self.missed is None or group in self.missed
        return was_missed and group not in self.started_anew


class Strangers:
    """Judges every Hello before admission.py places its sender. Changes the shared JobState."""

    def __init__(self, state: JobState, reconfigurer: Reconfigurer) -> None:
        self._state = state
        self._roster = state.roster
        self._reconfigurer = reconfigurer
        # The operator started a new history while absent groups might still have held state.
        # That state stays given up until the job ends.
        self._given_up_unseen: _UnseenState | None = None
        # `state.is_state_given_up` may also come from the journal. This flag says that the
        # operator gave the order to this very process, so it covers unknown quorums too.
        self._was_told_to_give_up = False
        self._last_checked_quorum: QuorumId | None = None
        # The text that asks the operator to choose is cached while the groups of each rival state
        # stay the same, even though the steps in it get out of date.
        self._rival_groups: list[list[str]] = []
        self._choice_text = ""
        self._has_warned_of_rivals = False

    # ---- a Hello

    def judge(self, hello: Hello, now: float) -> Verdict:
        """Return the refusal, or None if the process may be admitted, and any effects."""
        state = self._state
        branch = _branch_of(hello)
        if branch is None:
            if self._given_up_unseen is not None:
                self._given_up_unseen.started_anew.add(hello.report.member.replica_id)
            out = self._drop_record_if_outdated(hello, None, now) + self._miss_peers_of(hello, now)
            # This comes last, since it makes the Hello's quorum id count as seen.
            self._advance_ids_past(hello)
            return None, out
        # `gone` has the groups that certainly hold no state, and this one does hold some.
        state.gone.pop(hello.report.member.replica_id, None)
        verdict = self._judge_state(hello, branch, now)
        self._advance_ids_past(hello)
        return verdict

    def _judge_state(self, hello: Hello, branch: Branch, now: float) -> Verdict:
        """Judge the Hello of a process that has state. `branch` led to that state."""
        state = self._state
        name = hello.report.member.replica_id
        is_member = self._is_member(hello, branch)
        if not is_member and self._is_obsolete(hello, branch):
            state.stop_missing(name)
            return self._refuse_obsolete(hello)
        out = self._drop_record_if_outdated(hello, branch, now)
        if state.current is not None and (is_member or self._is_held_by_member(branch)):
            state.stop_missing(name)
            return None, out
        out += self._note_stranger(hello, branch, now)
        newest, why = self._branch_to_take_over(now)
        if newest is not None:
            # The process is judged again: it is now a member, left out, or a rival.
            out += self._take_over(newest, now)
            refusal, more = self._judge_state(hello, branch, now)
            return refusal, out + more
        detail = f"{why}. Group {name} keeps its state meanwhile"
        return Refused(RefusalCode.STRANGER, detail), out + self._warn_of_rivals(now)

    def _is_member(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the process is in the current quorum, or has entered a proposed one."""
        state = self._state
        member = hello.report.member
        served = state.served
        if served is None or not state.issued.continues(branch):
            return False
        if branch.newest in state.proposals:
            return state.proposals[branch.newest].is_member(member)
        return served.continues(branch) and state.is_current(member)

    def _is_held_by_member(self, branch: Branch) -> bool:
        """Return whether a connected member holds this state, or a later step of it."""
        served = self._state.served
        return served is not None and served.continues(branch) and self._state.has_holder()

    def _is_obsolete(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the job has finished with this state, or it was given up or saved."""
        state = self._state
        if any(obsolete.continues(branch) for obsolete in state.obsolete_branches):
            return True
        is_known = state.has_issued(hello.lighthouse, branch.newest)
        if state.is_state_given_up and (is_known or self._was_told_to_give_up):
            return True
        if not is_known:
            unseen = self._given_up_unseen
            return unseen is not None and unseen.has(hello.report.member.replica_id)
        return self._is_in_checkpoint(hello, branch)

    def _is_in_checkpoint(self, hello: Hello, branch: Branch) -> bool:
        """Return whether the job resumes from a checkpoint that has all of this process's steps."""
        state = self._state
        report = hello.report
        if state.current is None:
            joiners = filter(None, map(self._roster.of, state.joiners))
            start_step = max((peer.hello.start_step for peer in joiners), default=_NO_CHECKPOINT)
        elif branch.history == state.history:
            start_step = _NO_CHECKPOINT
        else:
            start_step = state.start_step
        # Only a process that waits for the lighthouse (`is_unsettled`) cannot have made another
        # step since its report.
        return report.step < start_step or (report.step == start_step and report.is_unsettled)

    def _refuse_obsolete(self, hello: Hello) -> Verdict:
        """Refuse a process whose state is obsolete. It ends, or joins again without state."""
        state = self._state
        member = hello.report.member
        if state.is_state_given_up:
            return Refused(RefusalCode.JOB_ENDED, GIVEN_UP), []
        if state.current is None and (state.ended or not state.joiners):
            # If it went on under a new incarnation, it would found a history with stale weights.
            return Refused(RefusalCode.JOB_ENDED, "the job ended while this group was away"), []
        detail = f"the job has gone on without the state of {member}; it recovers and joins again"
        out: list[Effect] = [of_member(EventKind.MEMBER_EVICTED, member, evidence=detail)]
        return Refused(RefusalCode.EVICTED, detail, member, state.new_incarnation(out)), out

    # ---- the record

    def _drop_record_if_outdated(
        self, hello: Hello, branch: Branch | None, now: float
    ) -> list[Effect]:
        """Forget the record's quorums if this process proves that the job has moved past them.

        If the lighthouse has already formed a new quorum from that record, the record stays. The
        served state and the process's state are then rivals.
        """
        state = self._state
        newest = hello.report.newest
        served = state.served
        if served is None or hello.lighthouse != state.lighthouse:
            return []
        has_later_state = (
            branch is not None
            and branch.continues(served)
            and not state.has_issued(hello.lighthouse, branch.newest)
        )
        # Even a process without state may have heard of a later quorum. `has_passed` only looks at
        # quorum ids (`gaps` are ranges of skipped ones), so the branch needs no history.
        knows_later_quorum = (
            newest is not None
            and self._names_unknown_quorum(hello)
            and Branch(hello.lighthouse, "", newest, hello.gaps).has_passed(served.newest)
        )
        if not has_later_state and not knows_later_quorum:
            return []
        why = f"{hello.report.member} knows quorum {newest}, which the journal never had"
        for member in state.known_members:
            state.note_missed(member.replica_id, now, served)
        closing = self._close_links("the lighthouse's journal is out of date: say Hello again")
        state.forget_quorums()
        state.history = ""
        return [state.persist(), Log("journal is out of date", {"why": why}), *closing]

    def _names_unknown_quorum(self, hello: Hello) -> bool:
        """Return whether the process names a quorum that the record and earlier Hellos did not."""
        state = self._state
        newest = hello.report.newest
        if newest is None or state.has_issued(hello.lighthouse, newest):
            return False
        return hello.lighthouse != state.lighthouse or newest > state.highest_id_seen

    def _miss_peers_of(self, hello: Hello, now: float) -> list[Effect]:
        """Wait for the peers of a process without state, if the record lacks its last quorum.

        Those peers may still hold the state of that quorum.
        """
        state = self._state
        if not self._names_unknown_quorum(hello) or state.is_state_given_up or state.has_holder():
            return []
        others = (name for name in hello.peers if name != hello.report.member.replica_id)
        are_new = [state.note_missed(name, now, None) for name in others]
        return [state.persist()] if any(are_new) else []

    def _advance_ids_past(self, hello: Hello) -> None:
        """Begin a later epoch if needed, so that the next ids are new to this process.

        The id of a quorum or of a failure round is a pair: an *epoch* and a sequence number.
        """
        state = self._state
        newest = hello.report.newest or QuorumId(0, 0)
        # Ids from another record may clash with any id of our epoch, so they are compared with 0.
        is_our_record = hello.lighthouse == state.lighthouse
        if is_our_record:
            state.highest_id_seen = max(state.highest_id_seen, newest)
        is_ahead = newest > QuorumId(state.epoch, state.seq if is_our_record else 0)
        rounds = state.rounds_opened if is_our_record else 0
        if is_ahead or (hello.round.epoch, hello.round.n) > (state.epoch, rounds):
            state.begin_epoch(max(newest.epoch, hello.round.epoch) + 1)

    def _close_links(self, why: str) -> list[Effect]:
        """Forget every process. Those that live say Hello again, and are judged anew."""
        state = self._state
        out: list[Effect] = []
        for peer in list(self._roster.peers()):
            if peer.link is not None:
                out.append(Close(peer.link, why))
            state.detector.forget(peer.member)
            self._roster.forget(peer.member)
        for member in state.known_members:
            state.detector.forget(member)
        state.joiners.clear()
        state.return_deadlines.clear()
        return out

    # ---- strangers

    def _note_stranger(self, hello: Hello, branch: Branch, now: float) -> list[Effect]:
        """Remember a stranger, and wait for its peers too, since they may hold the same state."""
        state = self._state
        report = hello.report
        name = report.member.replica_id
        out: list[Effect] = []
        before = state.strangers.get(name)
        if before is None:
            fields = {"group": name, "step": report.step, "quorum": str(report.quorum_id)}
            out.append(Log("stranger refused", {**fields, "its_lighthouse": hello.lighthouse}))
        came_at = before.came_at if before else now
        state.strangers[name] = Stranger(hello, branch, heard_at=now, came_at=came_at)
        if state.ended:
            state.ended = False
            state.history = ""
        state.are_holders_unknown = False
        peers = [m.replica_id for m in hello.quorum.member_ids] if hello.quorum else hello.peers
        are_new = [state.note_missed(group, now, branch) for group in (name, *peers)]
        # `note_missed` leaves an existing entry as it is, but this group's branch may have changed.
        state.missed[name] = Missed(now, branch)
        return [state.persist(), *out] if any(are_new) else out

    def stop_missing_outdated(self) -> None:
        """Stop waiting for state that the job has moved past. This runs once for each quorum."""
        state = self._state
        quorum_id = state.current.id if state.current is not None else None
        if quorum_id == self._last_checked_quorum:
            return
        self._last_checked_quorum = quorum_id
        if state.ended:
            self._given_up_unseen = None
        past = list(state.obsolete_branches)
        if state.served is not None and state.missed and state.has_holder():
            past.append(state.served)
        for name, missed in list(state.missed.items()):
            if missed.branch is not None and any(b.continues(missed.branch) for b in past):
                state.stop_missing(name)

    def _newest_branches(self, strangers: list[Stranger]) -> list[Branch]:
        """Return the strangers' branches that have no descendant among them, most steps first."""
        by_step = sorted(strangers, key=lambda stranger: -stranger.hello.report.step)
        branches = list(dict.fromkeys(stranger.branch for stranger in by_step))
        return [
            branch
            for branch in branches
            if not any(
                other.newest > branch.newest and other.continues(branch) for other in branches
            )
        ]

    def _quorum_of(self, branch: Branch) -> Quorum | None:
        """Return the branch's last quorum, or None. A stranger sends it in its second Hello."""
        quorums = (s.hello.quorum for s in self._state.strangers.values() if s.branch == branch)
        return next((q for q in quorums if q is not None and q.id == branch.newest), None)

    def _branch_to_take_over(self, now: float) -> tuple[Branch | None, str]:
        """Return the branch whose last quorum can be taken over now, or None and the reason."""
        state = self._state
        strangers = list(state.strangers.values())
        if state.served is not None:
            if choice := self.choice(now):
                return None, choice
            strangers = [s for s in strangers if not state.served.continues(s.branch)]
            if not strangers or not self._are_all_members_overdue(now):
                reason = "the lighthouse waits for the groups of the newest quorum that it knows"
                return None, way_out.waiting(state, now) or reason
        branch = self._newest_branches(strangers)[0]
        quorum = self._quorum_of(branch)
        if quorum is None or not self._is_complete(quorum, branch, now):
            reason = (
                f"the lighthouse goes on from quorum {branch.newest} "
                "once it has heard from all of that quorum's members"
            )
            return None, way_out.waiting(state, now) or reason
        came_at = min(stranger.came_at for stranger in strangers)
        is_in_record = state.has_issued(branch.lighthouse, branch.newest)
        if is_in_record and not state.joiners and now < came_at + state.config.join_timeout_s:
            return None, "the lighthouse waits, as a restarted group may bring a later checkpoint"
        if not is_in_record and self._may_newer_state_come(quorum, now):
            reason = "the lighthouse has lost its record; a group with newer state may yet connect"
            return None, reason
        return branch, ""

    def _may_newer_state_come(self, quorum: Quorum, now: float) -> bool:
        """Return whether a group that nobody has named may still connect with a newer state.

        A member that is gone may have trained on with groups that joined after this quorum. Only
        the lost record knew those groups, so they get the usual `return_timeout_s` to connect.
        """
        state = self._state
        if not state.has_lost_quorums or now >= state.began_at + state.config.return_timeout_s:
            return False
        heard = {stranger.hello.report.member for stranger in state.strangers.values()}
        return not heard.issuperset(quorum.member_ids)

    def _are_all_members_overdue(self, now: float) -> bool:
        """Return whether every member in the record has missed its deadline to reconnect."""
        state = self._state
        deadlines = [state.return_deadlines.get(member) for member in state.known_members]
        return all(deadline is not None and now >= deadline for deadline in deadlines)

    def _is_complete(self, quorum: Quorum, branch: Branch, now: float) -> bool:
        """Return whether every member of the quorum is here as a stranger, or gone for certain.

        If a member is neither, its group is added to `state.missed`, and the check stops there.
        """
        state = self._state
        for member in quorum.member_ids:
            stranger = state.strangers.get(member.replica_id)
            is_here = stranger is not None and stranger.is_here(now)
            if not is_here and member.replica_id not in state.gone:
                state.note_missed(member.replica_id, now, branch)
                return False
        return True

    def _take_over(self, branch: Branch, now: float) -> list[Effect]:
        """Adopt the last quorum of this branch. Every connected process must say Hello again."""
        state = self._state
        config = self._state.config
        quorum = self._quorum_of(branch)
        assert quorum is not None
        hellos = [s.hello for s in state.strangers.values() if branch.continues(s.branch)]
        members = [*quorum.member_ids, *(hello.report.member for hello in hellos)]
        state.raise_incarnations(max(member.incarnation for member in members))
        out: list[Effect] = []
        # Joiners get new incarnations, since the lost part of the record may have used theirs.
        for joiner in state.joiners:
            out += self._reconfigurer.tell_evicted(
                joiner, "the lighthouse takes over a running job"
            )
        out += self._close_links("the lighthouse takes over a running job: say Hello again")
        for hello in hellos:
            self._advance_ids_past(hello)
        state.take_over(quorum, branch)
        for member in quorum.member_ids:
            is_gone = member.replica_id in state.gone
            timeout_s = config.gone_return_timeout_s if is_gone else config.return_timeout_s
            state.expect_back(member, now + timeout_s)
        fields = {"quorum": str(quorum.id), "members": len(quorum.members), "epoch": state.epoch}
        return [state.persist(), *out, Log("job taken over", {**fields, "history": state.history})]

    # ---- rivals

    def rivals(self, now: float) -> list[Rival]:
        """Return the states between which the operator has to choose, the served one first."""
        state = self._state
        served = state.served
        if served is None or not state.strangers or not state.has_holder():
            return []
        here = [
            stranger
            for stranger in state.strangers.values()
            if stranger.is_here(now) and not served.continues(stranger.branch)
        ]
        if not here:
            return []
        holders = list(state.holders())
        step = max(max(peer.heartbeat.step, peer.hello.report.step) for peer in holders)
        names = [peer.member.replica_id for peer in holders]
        # `keep` takes a name that a member and a stranger share to mean the stranger. So the
        # served state is not offered under such a name.
        rivals = [Rival([name for name in names if name not in state.strangers], step)]
        for branch in self._newest_branches(here):
            reports = [s.hello.report for s in here if s.branch == branch]
            names = [report.member.replica_id for report in reports]
            rivals.append(Rival(names, max(report.step for report in reports)))
        return rivals

    def choice(self, now: float) -> str:
        """Return the text that asks the operator to choose among rivals, or "" without rivals."""
        rivals = self.rivals(now)
        if not rivals:
            return ""
        groups = [rival.groups for rival in rivals]
        if groups != self._rival_groups:
            self._rival_groups = groups
            self._choice_text = way_out.choice(self._state.config, rivals)
            self._has_warned_of_rivals = False
        return self._choice_text

    def _warn_of_rivals(self, now: float) -> list[Effect]:
        """Warn the members, once, that a rival exists. They train on, and would not notice it."""
        choice = self.choice(now)
        if not choice or self._has_warned_of_rivals:
            return []
        self._has_warned_of_rivals = True
        sends = self._roster.send(Waiting(choice, is_warning=True), self._state.known_members)
        return [*sends, Log("two states", {"why": choice})]

    def can_keep(self, group: str, now: float) -> bool:
        """Return whether this group holds one of the rival states."""
        if not any(group in rival.groups for rival in self.rivals(now)):
            return False
        stranger = self._state.strangers.get(group)
        return stranger is None or self._quorum_of(stranger.branch) is not None

    def keep(self, group: str, now: float) -> list[Effect]:
        """Keep this group's state, as the operator has chosen.

        The rival groups drop their state after their next Hello.
        """
        state = self._state
        if not self.can_keep(group, now):
            return []
        chosen = state.strangers.get(group)
        kept = chosen.branch if chosen is not None else state.served
        assert kept is not None
        for stranger in state.strangers.values():
            if not kept.continues(stranger.branch) and not stranger.branch.continues(kept):
                # The rival may adopt a proposal before its next Hello, so that id is marked too.
                newest = stranger.hello.report.newest or stranger.branch.newest
                state.mark_obsolete(msgspec.structs.replace(stranger.branch, newest=newest))
        out: list[Effect] = [Log("state chosen", {"group": group, "history": kept.history})]
        state.strangers = {n: s for n, s in state.strangers.items() if kept.continues(s.branch)}
        state.missed.clear()
        if chosen is None:
            return [state.persist(), *out]
        state.mark_obsolete(state.issued)
        return out + self._take_over(kept, now)

    def give_all_up(self) -> None:
        """Mark all existing state as obsolete, since the operator starts a new history."""
        state = self._state
        self._was_told_to_give_up = True
        if state.are_holders_unknown or state.missed:
            self._given_up_unseen = _UnseenState(
                missed=None if state.are_holders_unknown else frozenset(state.missed),
                started_anew={joiner.replica_id for joiner in state.joiners},
            )
        branches = [state.issued, *(missed.branch for missed in state.missed.values())]
        branches += [stranger.branch for stranger in state.strangers.values()]
        for branch in dict.fromkeys(filter(None, branches)):
            state.mark_obsolete(branch.whole_history())
        state.strangers.clear()
        state.missed.clear()
        state.are_holders_unknown = False


def _branch_of(hello: Hello) -> Branch | None:
    """Return the branch of this process's state, or None if it has no state."""
    lineage = hello.report.lineage
    quorum_id = hello.report.quorum_id
    if lineage is None or quorum_id is None:
        return None
    return Branch(hello.lighthouse, lineage.history, quorum_id, hello.gaps).up_to(quorum_id)
