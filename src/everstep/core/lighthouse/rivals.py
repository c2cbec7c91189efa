"""Lets the operator choose when a job has several training states (rule G12 of docs/protocol.md).

The *served* state is that of the lighthouse's current quorum. A *stranger* is a process outside
that quorum that keeps a state of its own (strangers.py). If a connected member holds the served
state, and that does not descend from a stranger's state, the two are *rivals*. Both stay until the
operator keeps one, with `everstep keep`.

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
        # The text that asks the operator to choose is built again only when the rivals' groups
        # change, although its step numbers get out of date. Each new text would make the processes
        # repeat their warning.
        self._rival_groups: list[list[str]] = []
        self._choice_text = ""
        self._has_warned = False

    def states(self, now: float) -> list[Rival]:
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
        for branch in strangers_quorum.newest_branches(here):
            reports = [s.hello.report for s in here if s.branch == branch]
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
            # Neither an ancestor nor a descendant of the kept state is marked here.
            if not kept.continues(stranger.branch) and not stranger.branch.continues(kept):
                # The stranger may enter a proposed quorum before its next Hello. So its branch is
                # marked up to the newest quorum that it has heard of.
                newest = stranger.hello.report.newest or stranger.branch.newest
                state.mark_obsolete(msgspec.structs.replace(stranger.branch, newest=newest))
        out: list[Effect] = [Log("state chosen", {"group": group, "history": kept.history})]
        # Remember only the strangers that hold the kept state or an ancestor of it. The others are
        # judged again at their next Hello.
        state.strangers = {n: s for n, s in state.strangers.items() if kept.continues(s.branch)}
        state.missed.clear()
        if chosen is None:
            return [state.persist(), *out]
        # The served state is given up. `issued` is its branch, including the proposed quorums.
        state.mark_obsolete(state.issued)
        return out + strangers_quorum.adopt_branch(state, kept, now)
