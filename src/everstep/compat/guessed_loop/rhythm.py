"""Guesses which tops begin an iteration in a script whose optimizers take turns.

A GAN may step its generator only at every fifth batch, by a counter of its own, or draw a batch for
each of its optimizers. Every batch is a top, but a joiner's script begins with the first of them.
"""

from collections.abc import Iterable
from typing import Any

from everstep.compat.guessed_loop.optimizer_order import OptimizerOrder
from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX


class Rhythm:
    """Only a script with several optimizers has one."""

    def __init__(self, optimizers: Iterable[str]) -> None:
        self._order = OptimizerOrder()
        for name in optimizers:
            self._order.add(name)
        self._tops_refused = 0

    def add_optimizer(self, name: str) -> None:
        self._order.add(name)

    def step_made(self, turn: str) -> None:
        self._order.take(turn)

    def admits_joiners(self) -> bool:
        """Call this once at each top. Steps that follow no order do not keep joiners out."""
        self._tops_refused = 0 if self._order.ends_iteration() else self._tops_refused + 1
        return not 0 < self._tops_refused < JOINER_WAIT_STEPS_MAX

    def state_dict(self) -> dict[str, object]:
        return {"rhythm": self._order.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "rhythm" in state:
            self._order.load_state_dict(state["rhythm"])
