"""Guesses which boundaries begin an iteration in a script whose optimizers take turns.

A GAN may step its generator only at every fifth batch, by a counter of its own, or draw a batch for
each of its optimizers. Each new batch then looks like the start of an iteration (a *boundary*). But
a restarted group's script begins at the start of the optimizers' cycle, so it must join there.
"""

from typing import Any

from everstep.core.loop.kinds import NO_LOOP, STEPS
from everstep.core.loop.machine import Belief, LoopMachine
from everstep.core.loop.step_kinds import ONLY_REDUCTIONS
from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX
from everstep.replica_groups.engine.loop.guessed_loop.optimizer_order import OptimizerOrder
from everstep.replica_groups.engine.loop.listeners import Listener, Order
from everstep.replica_groups.engine.state.registry import Registry


class Rhythm(Listener):
    """Tracks the order in which the script's optimizers step, on the training thread."""

    order = Order.LOOP

    def __init__(self, loop: LoopMachine, registry: Registry) -> None:
        self._loop = loop
        self._registry = registry
        self._order = OptimizerOrder()
        self._steps_since_boundary = 0
        self._boundaries_refused = 0

    def before_vote(self, step_kind: str) -> None:
        kind = self._loop.kind
        # NO_LOOP is a script without any of our iterators.
        if step_kind != ONLY_REDUCTIONS and kind is not NO_LOOP:
            self._order.add_all(self._registry.wrapped_optimizers)
            self._order.take(step_kind)
            self._steps_since_boundary += 1

    def at_boundary(self) -> None:
        """Defer joiners in mid-cycle, but not for ever: the steps may follow no cycle at all."""
        steps, self._steps_since_boundary = self._steps_since_boundary, 0
        is_refused = False
        if steps:
            is_mid_cycle = not self._order.ends_iteration()
            self._boundaries_refused = self._boundaries_refused + 1 if is_mid_cycle else 0
            # An iteration of `manager.steps()` with several steps is taken to be a whole cycle.
            has_all_step_kinds = self._loop.kind is STEPS and steps > 1
            is_refused = (
                0 < self._boundaries_refused < JOINER_WAIT_STEPS_MAX and not has_all_step_kinds
            )
        # With False, the loop's state machine admits no joiner at this boundary.
        self._loop.believe(Belief(ends_iteration=not is_refused))

    def state_dict(self) -> dict[str, object]:
        return {"rhythm": self._order.state_dict()}

    def take_over(self, state: dict[str, Any]) -> None:
        if "rhythm" in state:
            self._order.load_state_dict(state["rhythm"])
