"""Lets the operator choose when a job has several training states (rule G12 of docs/protocol.md).

The *served* state is that of the lighthouse's current quorum. A *stranger* is a process outside
that quorum that keeps a state of its own (strangers.py). Suppose that a connected member holds the
served state, and that the served state does not descend from a stranger's state. The two states are
then *rivals*. Both stay until the operator keeps one, with `everstep keep`.

States are compared by their *branch* (core/branches.py). `a.continues(b)` means that state a is b,
or descends from it.
"""

import msgspec

from everstep.core.lighthouse import strangers_quorum, way_out
from everstep.core.lighthouse.lighthouse_state import JobState
from everstep.core.lighthouse.way_out import Rival
from everstep.core.messages import Effect, Log, Waiting


class Rivals:
    """Lists the rival states, warns of them, and carries out the operator's choice."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._roster = state.roster
        # `_choice_text` asks the operator to choose. The processes log a warning for each new text.
        # So the text is built again only when the rivals' groups change, and not with every step.
        # The step numbers in it may thus be out of date.
        self._rival_groups: list[list[str]] = []
        self._choice_text = ""
        self._has_warned = False

    def states(self, now: float) -> list[Rival]:
        """Return the states between which the operator has to choose, the served one first."""
        state = self._state
        served = state.served
        if served is None or not state.strangers or not state.has_holder():
            return []
        # A stranger *is here* if the lighthouse has heard from it recently.
        rival_strangers = [
            stranger
            for stranger in state.strangers.values()
            if stranger.is_here(now) and not served.continues(stranger.branch)
        ]
        if not rival_strangers:
            return []
        holders = list(state.holders())
        step = max(max(peer.heartbeat.step, peer.hello.report.step) for peer in holders)
        names = [peer.member.replica_id for peer in holders]
        # The operator chooses a state by naming one of its groups. If a member and a stranger share
        # a name, `keep` picks the stranger. So the served state is not offered under that name.
        rivals = [Rival([name for name in names if name not in state.strangers], step)]
        for branch in strangers_quorum.newest_branches(rival_strangers):
            reports = [s.hello.report for s in rival_strangers if s.branch == branch]
            names = [report.member.replica_id for report in reports]
            rivals.append(Rival(names, max(report.step for report in reports)))
        return rivals

    def choice(self, now: float) -> str:
        """Return the text that asks the operator to choose among rivals, or "" without rivals."""
        rivals = self.states(now)
        if not rivals:
            return ""
        groups = [rival.groups for rival in rivals]
        if groups != self._rival_groups:
            self._rival_groups = groups
            self._choice_text = way_out.choice(self._state.config, rivals)
            self._has_warned = False
        return self._choice_text

    def warn_members(self, now: float) -> list[Effect]:
        """Warn the members, once, that a rival exists. They train on, and would not notice it."""
        choice = self.choice(now)
        if not choice or self._has_warned:
            return []
        self._has_warned = True
        sends = self._roster.send(Waiting(choice, is_warning=True), self._state.known_members)
        return [*sends, Log("two states", {"why": choice})]

    def can_keep(self, group: str, now: float) -> bool:
        """Return whether this group holds one of the rival states.

        If the group is a stranger, its quorum must also be known, since `keep` adopts that quorum.
        """
        if not any(group in rival.groups for rival in self.states(now)):
            return False
        stranger = self._state.strangers.get(group)
        return (
            stranger is None or strangers_quorum.quorum_of(self._state, stranger.branch) is not None
        )

    def keep(self, group: str, now: float) -> list[Effect]:
        """Keep this group's state, as the operator has chosen.

        A stranger's state that has diverged from the kept state is marked as obsolete. The stranger
        drops it after its next Hello. If `group` is a stranger, the served state is given up, and
        the lighthouse adopts that stranger's quorum.
        """
        state = self._state
        if not self.can_keep(group, now):
            return []
        # `chosen` is None if the group is a member, so that the served state is kept.
        chosen = state.strangers.get(group)
        kept = chosen.branch if chosen is not None else state.served
        assert kept is not None
        for stranger in state.strangers.values():
            has_diverged = not (kept.continues(stranger.branch) or stranger.branch.continues(kept))
            if has_diverged:
                # The stranger may enter a proposed quorum before its next Hello. So its branch is
                # marked up to the newest quorum that it has heard of.
                newest = stranger.hello.report.newest or stranger.branch.newest
                state.mark_obsolete(msgspec.structs.replace(stranger.branch, newest=newest))
        out: list[Effect] = [Log("state chosen", {"group": group, "history": kept.history})]
        # Remember only the strangers that hold the kept state or an ancestor of it. The others are
        # judged again at their next Hello.
        state.strangers = {n: s for n, s in state.strangers.items() if kept.continues(s.branch)}
        # `missed` names the groups that may hold state outside the quorum. The choice is made,
        # so the job stops waiting for them.
        state.missed.clear()
        if chosen is None:
            return [state.persist(), *out]
        # The served state is given up. `issued` is its branch, including the proposed quorums.
        state.mark_obsolete(state.issued)
        return out + strangers_quorum.adopt_branch(state, kept, now)
