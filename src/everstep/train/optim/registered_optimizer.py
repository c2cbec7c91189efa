"""Makes an optimizer that es.Optimizer does not wrap a part of the state, with its schedulers."""

from collections.abc import Callable
from typing import Any

import torch

from everstep.engine.api import EngineApi
from everstep.engine.state.registry import Part
from everstep.train.optim.optimizer_state import load_exactly
from everstep.train.optim.scheduler_states import FURTHER, SchedulerStates
from everstep.train.optim.sendable_settings import sendable_state_dict


def register_optimizer(
    engine: EngineApi,
    name: str,
    optimizer: torch.optim.Optimizer,
    *,
    updates: Callable[[], int],
    is_compared: bool,
) -> None:
    """Register the optimizer. `updates` counts the updates that this process has made with it.

    With `is_compared`, the groups compare its parameters and its settings.
    """
    schedulers = SchedulerStates(engine, updates, optimizer)
    schedulers.search(are_required=False)

    def save() -> dict[str, Any]:
        schedulers.look()
        # The schedulers are no part of their own, since a checkpoint must have every part.
        return {**sendable_state_dict(optimizer), **schedulers.further_state()}

    def load(state: dict[str, Any]) -> None:
        own = {key: value for key, value in state.items() if key != FURTHER}
        schedulers.load({FURTHER: state.get(FURTHER, {})}, lambda: load_exactly(optimizer, own))

    part = Part(
        name, save, load, optimizer, is_compared, look_for_more=schedulers.look, is_scripts=True
    )
    engine.register(part, loads_at_once=True)
