"""Decides whether a process that connects with training state in memory keeps that state.

Suppose that the lighthouse restarts with an old copy of its journal, or with none. The groups have
trained on, and now say Hello with a quorum that it does not know. Evicting them would destroy the
job's newest state. So a living group that knows more overrules the journal's record. These are
rules G10 to G12 of docs/protocol.md.

A process outside the quorum must drop its state only in these cases:

- A connected member has the same state, or a later step of it.
- The state is *obsolete*: the job has finished with it, the operator has given it up, or the job
  resumes from a checkpoint that has all its steps.

Otherwise the process is a *stranger*: it keeps its state, trains on if it can, and repeats its
Hello. No new history begins meanwhile. What follows depends on the *served* state, which is the
state of the lighthouse's current quorum:

- If a connected member holds the served state, the served state and the strangers' state are
  *rivals*. The operator chooses between them.
- If none does, the lighthouse *adopts* the strangers' newest quorum: it makes that quorum the
  current one in its record.

States are compared by their *branch*, the sequence of quorums that led to them (core/branches.py).
`a.continues(b)` means that state a is b, or descends from it. JobState's `served` is the branch
that ends with the current quorum. Its `issued` is the branch of every quorum that the record has
issued, proposals included.

A group is *missed* if the job waits for it, because it may hold state (JobState's `missed`).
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
from everstep.core.types import FailureRound, Quorum, QuorumId, RefusalCode

# This stands for the step of a checkpoint if there is none. It is below the step of every state.
_NO_CHECKPOINT = -1
# A verdict is the refusal of a Hello, or None, and the effects that go with it.
Verdict = tuple[Refused | None, list[Effect]]


class _UnseenState(msgspec.Struct):
    """The groups whose state the operator has given up before anybody had seen it.

    Suppose that group B is unreachable, and the operator starts a new history. If B connects later,
    it must drop its state. But the lighthouse may never have learned that state's branch, and so
    cannot mark it as obsolete. It recognises the state by the group's name instead.
    """

    # The groups that were missed when the operator gave the state up, or None if nobody knew which
    # groups exist.
    missed: frozenset[str] | None
    # These groups have connected without state, so they no longer hold the state that was given up.
    # If they bring state later, it is new, and is judged as usual.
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
        # The operator has told this very lighthouse process to start a new history. The order then
        # covers every state, even of quorums that the record does not know. An order that was read
        # from the journal may be old, so it covers only the quorums that the record has issued.
        self._was_told_to_give_up = False
        # The quorum for which `stop_missing_outdated` has last run.
        self._last_checked_quorum: QuorumId | None = None
        # The text that asks the operator to choose is built again only when the rivals' groups
        # change, although its step numbers get out of date. Each new text would make the processes
        # repeat their warning.
        self._rival_groups: list[list[str]] = []
        self._choice_text = ""
        self._has_warned_of_rivals = False

    # ---- a Hello

    def judge(self, hello: Hello, now: float) -> Verdict:
        """Return the refusal, or None if the process may be admitted, and any effects."""
        state = self._state
        branch = _branch_of(hello)
        if branch is None:
            # The process has no state, and is never refused here. But it may know of quorums that
            # the record lacks.
            if self._given_up_unseen is not None:
                self._given_up_unseen.started_anew.add(hello.report.member.replica_id)
            out = self._drop_record_if_outdated(hello, branch=None, now=now)
            out += self._miss_peers_of(hello, now)
            # This must come last. It records the Hello's quorum id as seen, and the two calls above
            # act only on an id that was not seen before.
            self._advance_ids_past(hello)
            return None, out
        # `gone` has the groups that certainly hold no state, and this one does hold some.
        state.gone.discard(hello.report.member.replica_id)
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
        # A member passes, and keeps its place. An outsider passes only if a member has the same
        # state, or a later step of it. admission.py then evicts the outsider, which joins again.
        if state.current is not None and (is_member or self._is_held_by_member(branch)):
            state.stop_missing(name)
            return None, out
        out += self._note_stranger(hello, branch, now)
        newest, why = self._branch_to_adopt(now)
        if newest is not None:
            # The process is judged again: it is now a member, left out, or a rival.
            out += self._adopt_branch(newest, now)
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
        # A state from a quorum that the record has never issued may be newer than all that the
        # record knows. So only an order of the operator makes such a state obsolete.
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
            # The next history will begin at the newest checkpoint that a joiner has loaded.
            joiners = filter(None, map(self._roster.of, state.joiners))
            start_step = max((peer.hello.start_step for peer in joiners), default=_NO_CHECKPOINT)
        elif branch.history == state.history:
            # A state of the running history is never older than the checkpoint that it began from.
            start_step = _NO_CHECKPOINT
        else:
            start_step = state.start_step
        # If the steps are equal, the process may have made another one since its report. That is
        # ruled out only if it cannot go on without the lighthouse (`is_unsettled`).
        return report.step < start_step or (report.step == start_step and report.is_unsettled)

    def _refuse_obsolete(self, hello: Hello) -> Verdict:
        """Refuse a process whose state is obsolete. It ends, or joins again without state."""
        state = self._state
        member = hello.report.member
        if state.is_state_given_up:
            return Refused(RefusalCode.JOB_ENDED, GIVEN_UP), []
        if state.current is None and (state.ended or not state.joiners):
            # EVICTED would make the process a joiner. With nobody to get the state from, it would
            # found a new history with the stale weights that it has in memory.
            return Refused(RefusalCode.JOB_ENDED, "the job ended while this group was away"), []
        detail = f"the job has gone on without the state of {member}; it recovers and joins again"
        out: list[Effect] = [of_member(EventKind.MEMBER_EVICTED, member, evidence=detail)]
        return Refused(RefusalCode.EVICTED, detail, member, state.new_incarnation(out)), out

    # ---- the record

    def _drop_record_if_outdated(
        self, hello: Hello, branch: Branch | None, now: float
    ) -> list[Effect]:
        """Forget the record's quorums if this process proves that the job has moved past them.

        Suppose that the record ends with quorum 5, and the process is in quorum 7, which descends
        from 5. Then the record is an old copy. Its quorum is dropped, and its members count as
        missed, since each of them may hold a later state.

        If the lighthouse has already formed a new quorum from the old record, quorum 7 does not
        descend from that one. The record then stays, and the two states are rivals.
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
        # Even a process without state may have heard of a later quorum. It has no history to name,
        # so its Branch is built with "". That is enough for `has_passed`, which compares only ids.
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
        are_new = [state.note_missed(name, now, branch=None) for name in others]
        return [state.persist()] if any(are_new) else []

    def _advance_ids_past(self, hello: Hello) -> None:
        """Begin a later epoch if needed, so that the next ids are new to this process.

        The id of a quorum or of a failure round is a pair: an *epoch* and a sequence number.
        """
        state = self._state
        newest = hello.report.newest or QuorumId(0, 0)
        # The next ids that we issue must be higher than any that the process knows.
        if hello.lighthouse == state.lighthouse:
            state.highest_id_seen = max(state.highest_id_seen, newest)
            # An id from our own record is harmless if we have reached it already.
            last_harmless_quorum = QuorumId(state.epoch, state.seq)
            last_harmless_round = FailureRound(state.epoch, state.rounds_opened)
        else:
            # An id from another record is harmless only if it was issued in an earlier epoch.
            last_harmless_quorum = QuorumId(state.epoch, 0)
            last_harmless_round = FailureRound(state.epoch, 0)
        if newest > last_harmless_quorum or hello.round > last_harmless_round:
            state.begin_epoch(max(newest.epoch, hello.round.epoch) + 1)

    def _close_links(self, why: str) -> list[Effect]:
        """Forget every process. Those that live say Hello again, which is judged as usual."""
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
            # This state is not obsolete, so the end that the record shows is an earlier run's.
            state.ended = False
            state.history = ""
        # The stranger names its peers, so the lighthouse now knows which groups may hold state.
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
        """Return the branch's last quorum with its members, or None if no stranger has sent it.

        A process includes its quorum in a Hello only after it has been refused as a stranger.
        """
        quorums = (s.hello.quorum for s in self._state.strangers.values() if s.branch == branch)
        return next((q for q in quorums if q is not None and q.id == branch.newest), None)

    def _branch_to_adopt(self, now: float) -> tuple[Branch | None, str]:
        """Return the branch whose last quorum can be adopted now, or None and the reason."""
        state = self._state
        strangers = list(state.strangers.values())
        if state.served is not None:
            if choice := self.choice(now):
                return None, choice
            # Strangers may replace the served state only if it does not descend from their state.
            # And all members in the record must first have failed to reconnect in time.
            strangers = [s for s in strangers if not state.served.continues(s.branch)]
            if not strangers or not self._are_all_members_overdue(now):
                reason = "the lighthouse waits for the groups of the newest quorum that it knows"
                return None, way_out.describe_missed(state, now) or reason
        branch = self._newest_branches(strangers)[0]
        quorum = self._quorum_of(branch)
        if quorum is None or not self._is_complete(quorum, branch, now):
            reason = (
                f"the lighthouse goes on from quorum {branch.newest} "
                "once it has heard from all of that quorum's members"
            )
            return None, way_out.describe_missed(state, now) or reason
        came_at = min(stranger.came_at for stranger in strangers)
        is_in_record = state.has_issued(branch.lighthouse, branch.newest)
        # If the record knows the strangers' quorum, the job may have gone on without them and saved
        # checkpoints before it died. A restarted group would bring such a checkpoint, which makes
        # the strangers' state obsolete. So the first joiner gets some time to connect.
        if is_in_record and not state.joiners and now < came_at + state.config.join_timeout_s:
            return None, "the lighthouse waits, as a restarted group may bring a later checkpoint"
        if not is_in_record and self._may_newer_state_come(quorum, now):
            reason = "the lighthouse has lost its record; a group with newer state may yet connect"
            return None, reason
        return branch, ""

    def _may_newer_state_come(self, quorum: Quorum, now: float) -> bool:
        """Return whether a group that nobody has named may still connect with a newer state.

        Suppose that A and B train, and B is cut off. A goes on, C joins it, and then A dies and the
        record is lost. B connects with the quorum of A and B, and cannot know that C has a newer
        state. So unless every member of the quorum is here with its state, groups like C get the
        usual `return_timeout_s` to connect.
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

        A majority is not enough, because an absent member may have gone on alone, and hold a newer
        state. The check stops at the first member that is neither here nor gone, and adds that
        member's group to `state.missed`.
        """
        state = self._state
        for member in quorum.member_ids:
            stranger = state.strangers.get(member.replica_id)
            is_here = stranger is not None and stranger.is_here(now)
            if not is_here and member.replica_id not in state.gone:
                state.note_missed(member.replica_id, now, branch)
                return False
        return True

    def _adopt_branch(self, branch: Branch, now: float) -> list[Effect]:
        """Adopt the last quorum of this branch. Every connected process must say Hello again."""
        state = self._state
        config = self._state.config
        quorum = self._quorum_of(branch)
        assert quorum is not None
        hellos = [s.hello for s in state.strangers.values() if branch.continues(s.branch)]
        members = [*quorum.member_ids, *(hello.report.member for hello in hellos)]
        state.raise_incarnations(max(member.incarnation for member in members))
        out: list[Effect] = []
        # The lost part of the record may have given the joiners' incarnations to other processes.
        # Evicting the joiners gives them new ones.
        for joiner in state.joiners:
            out += self._reconfigurer.tell_evicted(
                joiner, "the lighthouse takes over a running job"
            )
        out += self._close_links("the lighthouse takes over a running job: say Hello again")
        for hello in hellos:
            self._advance_ids_past(hello)
        state.adopt_branch(quorum, branch)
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
        # The operator chooses a state by naming one of its groups. If a member and a stranger share
        # a name, `keep` picks the stranger. So the served state is not offered under that name.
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
        """Return whether this group holds one of the rival states.

        If the group is a stranger, its quorum must also be known, since `keep` adopts that quorum.
        """
        if not any(group in rival.groups for rival in self.rivals(now)):
            return False
        stranger = self._state.strangers.get(group)
        return stranger is None or self._quorum_of(stranger.branch) is not None

    def keep(self, group: str, now: float) -> list[Effect]:
        """Keep this group's state, as the operator has chosen.

        The other states are marked as obsolete. Strangers with such a state drop it after their
        next Hello. If a stranger's state is kept, the lighthouse adopts that stranger's quorum.
        """
        state = self._state
        if not self.can_keep(group, now):
            return []
        # `chosen` is None if the group is a member, so that the served state is kept.
        chosen = state.strangers.get(group)
        kept = chosen.branch if chosen is not None else state.served
        assert kept is not None
        for stranger in state.strangers.values():
            if not kept.continues(stranger.branch) and not stranger.branch.continues(kept):
                # The stranger may enter a proposed quorum before its next Hello. So its branch is
                # marked up to the newest quorum that it has heard of.
                newest = stranger.hello.report.newest or stranger.branch.newest
                state.mark_obsolete(msgspec.structs.replace(stranger.branch, newest=newest))
        out: list[Effect] = [Log("state chosen", {"group": group, "history": kept.history})]
        state.strangers = {n: s for n, s in state.strangers.items() if kept.continues(s.branch)}
        state.missed.clear()
        if chosen is None:
            return [state.persist(), *out]
        state.mark_obsolete(state.issued)
        return out + self._adopt_branch(kept, now)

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
    # The Hello's *gaps* are the ranges of quorum ids that the lighthouse has skipped. `up_to` drops
    # the gaps that end after this quorum, so that holders of the same state get equal branches.
    return Branch(hello.lighthouse, lineage.history, quorum_id, hello.gaps).up_to(quorum_id)
