"""Says when a committed step has made the weights infinite or NaN, and which group has caused it.

Such a step commits only with `skip_nonfinite=False`. Its *probes*, which are sums of sampled
gradients, are read a step later, so that nobody waits for a GPU. By then the weights show whether
the script has repaired the gradients.
"""

import cmath
from collections.abc import Callable
from typing import NamedTuple

from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.divergence.weight_digest import PendingInteger
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.suspects.probes import (
    AttemptProbes,
    are_finite,
    totals_by_device,
)

_DIVERGED = (
    "the job has diverged at step %d: the gradients of %s were not finite, and now neither are "
    "the weights. Roll back with `everstep rollback STEP`. Without skip_nonfinite=False, such "
    "steps are skipped (`everstep help bad-data`)"
)


class _Committed(NamedTuple):
    """A committed step, and whether the probes of its averaged gradients are finite."""

    step: int
    probes: AttemptProbes
    is_finite_on_host: bool
    are_finite_on_devices: list[PendingInteger]


class DivergenceWatch:
    """Checks each committed step for NaN and infinity a step later, and reports a divergence."""

    def __init__(
        self, runtime: MemberRuntime, comparison: Comparison, is_main: Callable[[], bool]
    ) -> None:
        self._runtime = runtime
        self._comparison = comparison
        self._is_main = is_main
        self._previous: _Committed | None = None
        self._has_diverged = False

    def step_committed(self, step: int, probes: AttemptProbes) -> None:
        """Check the step before this one. Call this before the optimizer steps."""
        self.check_latest_step()
        is_finite = True
        on_devices = []
        for total in totals_by_device([probe for _, probe in probes.averages]):
            if total.is_cpu:
                is_finite = cmath.isfinite(total.item())
            else:
                on_devices.append(PendingInteger(total.isfinite().long()))
        self._previous = _Committed(step, probes, is_finite, on_devices)

    def check_latest_step(self) -> None:
        """Report a divergence once, and retract that if the script has restored its weights."""
        latest, self._previous = self._previous, None
        if latest is None:
            return
        is_finite = latest.is_finite_on_host and all(
            map(PendingInteger.read, latest.are_finite_on_devices)
        )
        is_as_reported = is_finite != self._has_diverged
        if is_as_reported:
            return
        trained = [
            local_part(it.detach()) for it in self._comparison.parameters() if it.requires_grad
        ]
        if are_finite(trained):
            self._has_diverged = False
            self._runtime.status.note_anomalies(diverged_at=0, is_origin=False)
        elif not self._has_diverged:
            self._has_diverged = True
            self._report(latest.step, is_origin=latest.probes.has_spoilt_average())

    def _report(self, step: int, *, is_origin: bool) -> None:
        """Report the divergence. `is_origin` says that this group's gradients have caused it."""
        runtime = self._runtime
        runtime.status.note_anomalies(diverged_at=step, is_origin=is_origin)
        if is_origin and runtime.group_rank == 0:
            runtime.log.error(_DIVERGED, step, f"group {runtime.view().member.replica_id}")
        elif self._is_main():
            runtime.log.error(_DIVERGED, step, "another group, which `everstep why` names,")
