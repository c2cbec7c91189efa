"""Adds a plain torch optimizer and its learning-rate schedulers to the job's state.

`manager.register(name, optimizer)` and DiLoCo call this, since no `es.Optimizer` wraps their
optimizers. The engine then calls `save` for a checkpoint or a joining group, and `load` when this
group resumes or joins. The script does not pass its schedulers, so SchedulerStates finds them.
It calls such schedulers *further* ones, in contrast to those that every group must have.
"""

from collections.abc import Callable
from typing import Any

import torch

from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.state.registry import Part
from everstep.replica_groups.optim.optimizer_state import (
    TENSOR_SETTINGS_KEY,
    load_state_of,
    state_of,
)
from everstep.replica_groups.optim.scheduler_states import FURTHER_SCHEDULERS_KEY, SchedulerStates
from everstep.state.param_groups import TensorSettings, groups_of


def register_optimizer(
    engine: EngineApi,
    name: str,
    optimizer: torch.optim.Optimizer,
    *,
    updates: Callable[[], int],
    is_compared: bool,
) -> None:
    """Register the optimizer. `updates` counts the updates that this process has made with it.

    That count shows whether a scheduler was made early enough to take over a saved one's state.
    With `is_compared`, the groups compare its parameters and its hyperparameters.
    """
    schedulers = SchedulerStates(engine, updates, optimizer)
    # Find the schedulers that exist already. A loaded state is not required to have the same ones.
    schedulers.search(are_required=False)
    tensor_settings = TensorSettings(groups_of(optimizer))

    def save() -> dict[str, Any]:
        schedulers.refresh()
        # The schedulers go under one more key of the optimizer's state. They are not registered
        # separately, since they come and go, and a checkpoint must have every registered name.
        state = {**state_of(optimizer), **schedulers.further_state()}
        if in_use := tensor_settings.in_use(groups_of(optimizer)):
            state[TENSOR_SETTINGS_KEY] = in_use
        return state

    def load(state: dict[str, Any]) -> None:
        own = dict(state)
        further = own.pop(FURTHER_SCHEDULERS_KEY, {})
        targets = tensor_settings.targets(groups_of(optimizer), own.pop(TENSOR_SETTINGS_KEY, ()))
        # This loads the schedulers first.
        schedulers.load(
            {FURTHER_SCHEDULERS_KEY: further}, lambda: load_state_of(optimizer, own, targets)
        )

    # A Part is one named entry of the state. The engine refreshes the schedulers during the loop,
    # and treats the optimizer as one that the script has registered rather than wrapped.
    part = Part(
        name,
        save,
        load,
        optimizer,
        is_compared,
        discover_objects=schedulers.refresh,
        is_scripts=True,
    )
    # If this group has fetched the job's state already, this loads the optimizer's entry now.
    engine.register(part, loads_at_once=True)
