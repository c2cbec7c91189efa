"""Keeps the lighthouse's reports of groups that may have died because of their batch.

A surviving worker holds them until the ranks next exchange their evidence on failed batches
(evidence.py), so that such a batch can be retried or skipped.
"""

import dataclasses
from collections.abc import Collection

from everstep.core.batches.evidence import Death
from everstep.core.types import BoundedDict, MemberId

# One cause may end most groups of a job within a step.
DEATHS_KEPT_MAX = 4096


@dataclasses.dataclass
class DeathReports:
    """The reported deaths that this worker has not yet passed on, at most one for each member."""

    _deaths: dict[MemberId, Death] = dataclasses.field(
        default_factory=lambda: BoundedDict(DEATHS_KEPT_MAX)
    )

    def note(self, death: Death) -> None:
        """Keep the most exact report on a member's death."""
        if death.batch is not None or death.member not in self._deaths:
            self._deaths[death.member] = death

    def take(self, absent: Collection[str]) -> list[Death]:
        """Return the deaths whose batch is known, each once.

        A report has no batch if the member could not name it. `absent` are the members lost in the
        latest attempt at a step, for which the caller knows the assigned samples.
        """
        known = [
            it for it in self._deaths.values() if it.batch is not None or str(it.member) in absent
        ]
        return [self._deaths.pop(death.member) for death in known]
