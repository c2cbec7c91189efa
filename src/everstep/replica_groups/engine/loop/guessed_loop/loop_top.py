"""Lets joiners in at the top of a loop that reduces tensors between its steps.

This is for a script that uses none of Everstep's loops, so the top is guessed from its calls.

Joiners are let in by a vote. But at the vote in `optimizer.step()` nobody knows whether the script
proceeds to reduce a loss for its log, which a joiner at the top of its loop would not do. So once a
script has reduced between two steps, only a vote at the top of its loop lets joiners in.
That *entry vote* commits nothing (core/loop/machine.py).
"""

import enum
from typing import Any

from everstep.core.member.proposals import JOINER_WAIT_STEPS_MAX
from everstep.replica_groups.engine.loop.guessed_loop.optimizer_order import (
    ONLY_REDUCTIONS,
    OptimizerOrder,
)


class Start(enum.Enum):
    """The calls with which a script may start an iteration."""

    START_STEP = enum.auto()
    # `current_step()` is called in the loop's condition.
    CONDITION = enum.auto()
    # A sampler or loader hands out a step's first batch.
    DRAW = enum.auto()


class _Place(enum.Enum):
    """Where the script is, in the order in which an iteration passes these places."""

    # An optimizer has stepped, and the next start is the top.
    BEFORE_TOP = enum.auto()
    # The script is within that call, where the entry vote may be held.
    AT_TOP = enum.auto()
    # It has passed the top, and has not voted since.
    AFTER_TOP = enum.auto()
    # It has passed the top, and has since voted on reductions of its own.
    AFTER_REDUCTIONS = enum.auto()


class LoopTop:
    """Follows one script from one top of its loop to the next, on the training thread."""

    def __init__(self) -> None:
        # The order of the optimizers, without the reductions between their steps. A GAN may draw a
        # batch for each optimizer, and only this order tells which draw begins the iteration.
        self.optimizer_order = OptimizerOrder()
        # The starts that a new process passes before it reduces anything.
        self._starts: set[Start] = set()
        self._has_voted = False
        self._place = _Place.BEFORE_TOP
        self._latest_start: Start | None = None
        self._begins_iteration = False
        self._reduces_between_steps = False
        # The script has reduced between a draw and its step. That draw may be a prefetch at the
        # bottom of the loop, so the top is not known.
        self._may_prefetch = False
        self._steps_since_top = 0
        self._most_steps_between_tops = 0

    @property
    def decides_entry(self) -> bool:
        """Whether joiners are let in at the top, and not where the order of the steps suggests."""
        # The script may have moved on to a loop without a start.
        is_top_near = self._steps_since_top <= self._most_steps_between_tops < JOINER_WAIT_STEPS_MAX
        return self._reduces_between_steps and is_top_near and not self._may_prefetch

    @property
    def is_ahead(self) -> bool:
        """Whether the script has stepped, and has not been at the top since."""
        return self._has_voted and self._place is _Place.BEFORE_TOP

    @property
    def admits_joiners(self) -> bool:
        """Whether a vote that is cast now may let joiners in."""
        return self._begins_iteration and self._place is _Place.AT_TOP

    @property
    def is_between_iterations(self) -> bool:
        """Whether this group may join again here, if it is evicted."""
        return self._begins_iteration and self._place in (_Place.AT_TOP, _Place.AFTER_TOP)

    def arrive(self, start: Start, *, has_reduced: bool, may_prefetch: bool) -> bool:
        """Return whether this start is the top of the loop. If it is, `leave` must follow.

        The two flags say what the script has done since the last vote.
        """
        if not self._has_voted and not has_reduced:
            self._starts.add(start)
        if start not in self._starts or self._place is not _Place.BEFORE_TOP or may_prefetch:
            return False
        self._place = _Place.AT_TOP
        self._latest_start = start
        self._reduces_between_steps |= has_reduced
        self._begins_iteration = self.optimizer_order.ends_iteration()
        self._most_steps_between_tops = max(self._most_steps_between_tops, self._steps_since_top)
        self._steps_since_top = 0
        return True

    def leave(self) -> None:
        self._place = _Place.AFTER_TOP

    def step_decided(self, step_kind: str) -> None:
        """Note a vote, either on an optimizer's step or only on the script's own reductions."""
        self._has_voted = True
        if step_kind != ONLY_REDUCTIONS:
            self.optimizer_order.take(step_kind)
            self._steps_since_top += 1
            self._place = _Place.BEFORE_TOP
            return
        self._reduces_between_steps = True
        if self._place is _Place.AFTER_TOP:
            self._place = _Place.AFTER_REDUCTIONS
            self._may_prefetch |= self._latest_start is Start.DRAW

    def state_dict(self) -> dict[str, object]:
        return {
            "turns": self.optimizer_order.state_dict(),
            "reduces": self._reduces_between_steps,
            "may_prefetch": self._may_prefetch,
            "since": self._steps_since_top,
            "most": self._most_steps_between_tops,
        }

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Load what a donor knows of the loop. `state` is None when a history begins."""
        if state is not None:
            self.optimizer_order.load_state_dict(state["turns"])
            self._reduces_between_steps = state["reduces"]
            self._may_prefetch = state["may_prefetch"]
            self._steps_since_top = state["since"]
            self._most_steps_between_tops = state["most"]
