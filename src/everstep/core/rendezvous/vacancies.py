"""Tracks which groups of a job lack nodes, so that an idle node can be sent to one of them.

A group has a *vacancy* while it has too few nodes for a rendezvous round. A node is *idle* if it is
a spare, or if its own group has too few nodes to start.
"""

from typing import NamedTuple

from everstep.core.rendezvous.rendezvous_nodes import NODES_MAX


class _Vacancy(NamedTuple):
    lacking: int  # nodes
    since: float


class Vacancies:
    """How many nodes each group of a job lacks.

    Each group has a rendezvous, at which its nodes meet. All of them share this one object.
    """

    def __init__(self) -> None:
        self._by_group: dict[str, _Vacancy] = {}
        # `open_unused` creates no vacancy in these groups. A group is in use if its rendezvous has
        # nodes, or waits for nodes to come back after a restart of the lighthouse. It also counts
        # as in use if its rendezvous is closed: it forms no more rounds, for example because its
        # nodes have finished, so no node should be sent there.
        self._in_use: set[str] = set()

    def set_in_use(self, group: str, is_in_use: bool) -> None:
        if is_in_use:
            self._in_use.add(group)
        else:
            self._in_use.discard(group)

    def forget(self, group: str) -> None:
        """Forget a group that another has replaced.

        The groups named "0", "1" and so on are those that the launcher numbers for the job, so a
        spare may still fill their vacancies. A vacancy under any other name is dropped.
        """
        self._in_use.discard(group)
        if not group.isdecimal():
            self._by_group.pop(group, None)

    def open_unused(self, groups: int, nodes: int, now: float) -> None:
        """Record that each unused group from "0" to `groups - 1` lacks `nodes` nodes.

        Suppose that two Slurm jobs each start one node for the same training. Each Slurm job
        numbers its nodes from 0, so both nodes pick group "0". A vacancy in the unused group "1"
        lets one of them move there.
        """
        for name in map(str, range(min(groups, NODES_MAX))):
            if name not in self._in_use and name not in self._by_group:
                self._by_group[name] = _Vacancy(nodes, now)

    def set_lacking(self, group: str, lacking: int, now: float) -> None:
        """Note how many nodes a group lacks. The vacancy's age restarts if that number changes."""
        known = self._by_group.get(group)
        if not lacking:
            self._by_group.pop(group, None)
        elif known is None or known.lacking != lacking:
            self._by_group[group] = _Vacancy(lacking, now)

    def claim(self, group: str, min_age_s: float, now: float) -> str | None:
        """Return the group to which a node waiting in `group` should move, or None if it stays.

        The node belongs in the group with the smallest vacancy, which may be its own. In a tie, the
        first name wins. So if groups "0" and "1" each lack one node, a node moves from "1" to "0",
        and none moves the other way.

        Another group's vacancy counts only once it is `min_age_s` old, so that the node that was
        started for that group has time to arrive. The returned vacancy is reserved for as long.
        """
        candidates = [
            (vacancy.lacking, name)
            for name, vacancy in self._by_group.items()
            if now >= vacancy.since + min_age_s
        ]
        if not candidates:
            return None
        lacking, best = min(candidates)
        own_vacancy = self._by_group.get(group)
        # The lowest key wins. If the node's own group lacks no node, it comes after every other.
        own_key = (own_vacancy.lacking, group) if own_vacancy is not None else (NODES_MAX, "")
        if own_key <= (lacking, best):
            return None
        # A node is now on its way to `best`, so no other is sent there for another `min_age_s`.
        self._by_group[best] = _Vacancy(lacking, now)
        return best
