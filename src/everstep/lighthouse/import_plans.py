"""Passes on to spares what the workers of a rendezvous import (core/import_plan.py).

A spare has no workers from which to learn what its standbys should import. So the other agents send
their plans in heartbeats, and the lighthouse gives the spare what those have in common.
"""

from everstep.core.import_plan import ImportPlan, common_plan


class ImportPlans:
    """The plans of the connected nodes of one rendezvous, by their links."""

    def __init__(self) -> None:
        self._reported: dict[int, ImportPlan] = {}
        self._sent: dict[int, ImportPlan] = {}
        # What the reported plans have in common, or None if that must be computed again.
        self._common: ImportPlan | None = None

    def note(self, link: int, plan: ImportPlan) -> None:
        self._reported[link] = plan
        self._common = None

    def forget(self, link: int) -> None:
        self._sent.pop(link, None)
        if self._reported.pop(link, None) is not None:
            self._common = None

    def take_update_for(self, link: int) -> ImportPlan | None:
        """Return the plan that suits all nodes, and record it as sent on this link.

        Return None if no node has reported a plan, or if this link has been sent the same one.
        """
        if not self._reported:
            return None
        if self._common is None:
            self._common = common_plan(list(dict.fromkeys(self._reported.values())))
        if self._sent.get(link) == self._common:
            return None
        self._sent[link] = self._common
        return self._common
