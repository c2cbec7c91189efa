"""Lets the operator resolve a split brain (rule G25 of docs/internals/protocol.md).

A *stranger* is a group that connects with training state, but is not in the lighthouse's quorum.
The *served* state is that of the quorum. If a stranger holds it or an ancestor of it, there is
nothing to choose. Otherwise the two states conflict, provided that a connected member holds the
served state. Both stay until the operator keeps one, with `everstep keep`.
"""

import msgspec

from everstep.core.lighthouse.split_brain import strangers_quorum
from everstep.core.lighthouse.state import operator_advice
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.operator_advice import ConflictingState
from everstep.core.messages import Effect, Waiting
from everstep.core.types import Log


class StateConflicts:
    """Lists the conflicting states, warns of them, and carries out the operator's choice."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._roster = state.roster
        # For each conflicting state, the groups that held it when `_choice_text` was built.
        self._groups_by_state: list[list[str]] = []
        # This text asks the operator to choose, and is sent to the job's processes. They log a
        # warning whenever the text changes. To keep warnings rare, the text is built again only
        # when the states' groups change. The step numbers in it may thus be out of date.
        self._choice_text = ""
        self._has_warned = False

    def states(self, now: float) -> list[ConflictingState]:
        """Return the states between which the operator has to choose, the served one first."""
        job = self._state
        served = job.quorums.served
        if served is None or not job.holders.strangers or not job.has_holder():
            return []
        # A stranger *is here* if the lighthouse has heard from it recently.
        conflicting_strangers = [
            stranger
            for stranger in job.holders.strangers.values()
            if stranger.is_here(now) and not served.continues(stranger.branch)
        ]
        if not conflicting_strangers:
            return []
        holders = list(job.connected_holders())
        step = max(max(peer.heartbeat.step, peer.hello.report.step) for peer in holders)
        names = [peer.member.replica_id for peer in holders]
        # The operator chooses a state by naming one of its groups. A member and a stranger may have
        # the same name, and `keep` then picks the stranger. So omit such names here.
        states = [
            ConflictingState([name for name in names if name not in job.holders.strangers], step)
        ]
        # If one stranger's state descends from another's, only the descendant is listed.
        for branch in strangers_quorum.newest_branches(conflicting_strangers):
            reports = [s.hello.report for s in conflicting_strangers if s.branch == branch]
            names = [report.member.replica_id for report in reports]
            states.append(ConflictingState(names, max(report.step for report in reports)))
        return states

    def choice(self, now: float) -> str:
        """Return the text that asks the operator to choose a state, or "" if none conflict."""
        states = self.states(now)
        if not states:
            return ""
        groups = [state.groups for state in states]
        if groups != self._groups_by_state:
            self._groups_by_state = groups
            self._choice_text = operator_advice.choice(self._state.config, states)
            self._has_warned = False
        return self._choice_text

    def warn_members(self, now: float) -> list[Effect]:
        """Warn the members, once, of a split brain. They train on, and would not notice it."""
        choice = self.choice(now)
        if not choice or self._has_warned:
            return []
        self._has_warned = True
        sends = self._roster.send(
            Waiting(choice, is_warning=True), self._state.quorums.known_members
        )
        return [*sends, Log("two states", {"why": choice})]

    def can_keep(self, group: str, now: float) -> bool:
        """Return whether this group holds one of the conflicting states.

        If the group is a stranger, `keep` makes the stranger's quorum the current one. So in that
        case the lighthouse must also have been told who the members of that quorum are.
        """
        if not any(group in state.groups for state in self.states(now)):
            return False
        stranger = self._state.holders.strangers.get(group)
        return (
            stranger is None or strangers_quorum.quorum_of(self._state, stranger.branch) is not None
        )

    def keep(self, group: str, now: float) -> list[Effect]:
        """Keep this group's state, as the operator has chosen.

        Every stranger's state that has diverged from the kept state is marked as obsolete. Such a
        stranger is refused at its next Hello, and then drops its state.

        If `group` is itself a stranger, the served state is marked as obsolete too, and the
        stranger's quorum becomes the current one.
        """
        job = self._state
        if not self.can_keep(group, now):
            return []
        chosen_stranger = job.holders.strangers.get(group)
        kept = chosen_stranger.branch if chosen_stranger is not None else job.quorums.served
        assert kept is not None
        for stranger in job.holders.strangers.values():
            has_diverged = not (kept.continues(stranger.branch) or stranger.branch.continues(kept))
            if has_diverged:
                # `report.newest` is the stranger's own quorum, or a later one that was proposed to
                # it. The stranger may enter the proposed quorum before its next Hello, and its
                # state must still count as obsolete then. So extend the branch to that quorum.
                newest = stranger.hello.report.newest or stranger.branch.newest
                job.holders.mark_obsolete(msgspec.structs.replace(stranger.branch, newest=newest))
        out: list[Effect] = [Log("state chosen", {"group": group, "history": kept.history})]
        job.holders.keep_only(kept)
        if chosen_stranger is None:
            return [job.persist(), *out]
        # The served state is discarded. `issued` is its branch, including the proposed quorums.
        job.holders.mark_obsolete(job.quorums.issued)
        return out + strangers_quorum.adopt_branch(job, kept, now)
