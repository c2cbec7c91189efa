"""Refuses a retry of an `es.restartable` function that would begin at step 0 with trained weights.

A model that is built outside of the function keeps its weights over a failure. That is harmless if
another group or a checkpoint replaces them. Otherwise the job would train them a second time.
"""

import dataclasses

from torch import Tensor

from everstep.errors import JobRefused
from everstep.replica_groups.engine.divergence.fingerprint import Samples, are_same_samples
from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.registry import Registry
from everstep.running_function import RUNNING, at_early_end
from everstep.state.inspection.parameter_bytes import samples_of

_HAS_TRAINED_WEIGHTS = (
    "the job would begin again at step 0, but the model still has the weights that it had at step "
    "{step}, when the restartable function failed. Build the model inside the function. If the "
    "script keeps its own count of steps, pass that as the start of manager.steps(start, stop)"
)


@dataclasses.dataclass
class _Attempts:
    """What this process remembers from one Manager to the next."""

    # This stands for the Manager that has begun a step most recently.
    latest: object = None
    # The weights and the step of a failure, until the next Manager has begun a step.
    weights_at_failure: Samples | None = None
    step_at_failure: int = 0


_attempts = _Attempts()


class RetriedWeights(Listener):
    """Samples the weights when a restartable function fails, and compares them in its retry."""

    def __init__(self, participant: Participant, registry: Registry) -> None:
        self._participant = participant
        self._registry = registry
        # The weights with which the script has come to its first step, in a restartable function.
        self._initial: Samples | None = None

    def session_begins(self) -> None:
        self._initial = None
        if RUNNING:
            self._participant.session.recovery.held.check_start_at_zero = self._refuse_if_trained
            at_early_end(self._function_fails)

    def before_step_begins(self) -> None:
        if RUNNING and self._initial is None:
            self._initial = _attempts.latest = samples_of(self._parameters())

    def step_begun(self) -> None:
        _attempts.weights_at_failure = None

    def _function_fails(self, _error: BaseException) -> None:
        # An earlier Manager of the function has trained an earlier stage.
        if self._initial is None or _attempts.latest is not self._initial:
            return
        weights = samples_of(self._parameters())
        step = self._participant.known_step()
        if step > 0 and not are_same_samples(weights, self._initial):
            _attempts.weights_at_failure = weights
            _attempts.step_at_failure = step

    def _refuse_if_trained(self) -> None:
        failed = _attempts.weights_at_failure
        if failed is not None and are_same_samples(failed, samples_of(self._parameters())):
            raise JobRefused(_HAS_TRAINED_WEIGHTS.format(step=_attempts.step_at_failure))

    def _parameters(self) -> list[Tensor]:
        return [it for module in self._registry.modules.values() for it in module.parameters()]
