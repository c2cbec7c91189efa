"""Finds gradients that belong to weights which this group has replaced since their forward pass.

A group normally fetches the job's state at the top of its loop. But the step may begin later:
the script makes an unexpected extra step, or calls only submodules, which Everstep does not see.
The state then arrives between the forward pass and the reduction, and the Engine votes no.

Only the step's latest forward pass is checked. If none was seen, the start of the gradients'
reduction stands in for it, so a state that arrives earlier goes unnoticed.
"""

from everstep.replica_groups.engine.state.live_state import LiveState


class StaleGradients:
    """Compares how often the state had been loaded at the forward pass, and how often now."""

    def __init__(self, live_state: LiveState) -> None:
        self._live_state = live_state
        # This is None until the first forward or backward pass of a step.
        self._loads_at_pass: int | None = None

    def forward_begins(self) -> None:
        self._loads_at_pass = self._live_state.loads

    def backward_runs(self) -> None:
        """Call this before the backward pass may begin a step, in case no forward pass was seen."""
        if self._loads_at_pass is None:
            self._loads_at_pass = self._live_state.loads

    @property
    def are_stale(self) -> bool:
        return self._loads_at_pass not in (None, self._live_state.loads)

    def step_decided(self) -> None:
        self._loads_at_pass = None
