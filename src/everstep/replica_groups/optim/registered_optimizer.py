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
from everstep.replica_groups.optim.optimizer_state import load_exactly
from everstep.replica_groups.optim.scheduler_states import FURTHER_SCHEDULERS_KEY, SchedulerStates
from everstep.replica_groups.optim.sendable_settings import sendable_state_dict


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

    def save() -> dict[str, Any]:
        schedulers.refresh()
        # The schedulers go under one more key of the optimizer's state. They are not registered
        # separately, since they come and go, and a checkpoint must have every registered name.
        return {**sendable_state_dict(optimizer), **schedulers.further_state()}

    def load(state: dict[str, Any]) -> None:
        own = {key: value for key, value in state.items() if key != FURTHER_SCHEDULERS_KEY}
        # This loads the schedulers first. `load_exactly` keeps the dtypes of the saved state, which
        # `load_state_dict` would cast to those of the parameters.
        schedulers.load(
            {FURTHER_SCHEDULERS_KEY: state.get(FURTHER_SCHEDULERS_KEY, {})},
            lambda: load_exactly(optimizer, own),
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
