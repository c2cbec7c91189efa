"""Passes each step's outcome from the training loop to two detectors in the worker.

`Diagnosis` finds the batch or machine behind a failed step. `DivergenceWatch` reports a committed
step that has made the weights NaN or infinite.
"""

from collections.abc import Callable
from typing import Any

from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.suspects.diagnosis import Diagnosis
from everstep.replica_groups.engine.suspects.divergence_watch import DivergenceWatch


class Suspicion(Listener):
    """The listener that feeds `Diagnosis` and `DivergenceWatch`. It lives as long as the Engine."""

    def __init__(
        self,
        diagnosis: Diagnosis,
        comparison: Comparison,
        runtime: Callable[[], MemberRuntime],
        is_main: Callable[[], bool],
    ) -> None:
        self._diagnosis = diagnosis
        self._comparison = comparison
        self._runtime = runtime
        self._is_main = is_main
        self._divergence: DivergenceWatch | None = None

    def session_begins(self) -> None:
        self._diagnosis.manager_starts()
        self._divergence = DivergenceWatch(self._runtime(), self._comparison, self._is_main)

    def step_decided(self, step: DecidedStep) -> None:
        # Probes are sums of this step's gradients, which show whether those were finite.
        probes = self._diagnosis.probes.end_attempt()
        result = step.result
        # There is no attempt if this group has not taken part in the step, or was evicted.
        if step.attempt is None or self._divergence is None:
            return
        self._diagnosis.step_decided(result, step.attempt, step.complaint, probes)
        # `ran_along` says that this group was still catching up, and may lack the job's weights.
        if result.committed and not result.ran_along:
            self._divergence.step_committed(result.step, probes)

    def script_ends(self, error: BaseException | None) -> None:
        if error is None and self._divergence is not None:
            self._divergence.check_latest_step()

    def state_dict(self) -> dict[str, object]:
        return {"inquest": self._diagnosis.state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._diagnosis.load_state(state.get("inquest"))
