"""Turns the settings in an optimizer's parameter groups into values that can be saved and sent.

A state may hold only plain values and tensors (state/layout.py). Two other kinds of setting are
common:

- A container of a configuration library, such as Hydra's ListConfig, becomes a list or a dict.
- A dtype is omitted. Training does not change it, so each process keeps the one of its script.
"""

from typing import Any

import torch

from everstep.state.optimizer_settings import as_builtin
from everstep.state.param_groups import settings_in


def sendable_state_dict(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the optimizer's `state_dict()`, with plain containers and without dtypes."""
    state = optimizer.state_dict()
    if not _has_usual_groups(state):
        return state
    groups = [
        {name: as_builtin(value) for name, value in group.items() if not _is_dtype(value)}
        for group in state["param_groups"]
    ]
    return {**state, "param_groups": groups}


def with_own_settings(state: dict[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the state with the optimizer's settings that it lacks, such as the omitted dtypes."""
    if not _has_usual_groups(state):
        return state
    groups = list(state["param_groups"])
    # If the numbers of groups differ, torch's `load_state_dict` raises the error.
    for number, own in enumerate(optimizer.param_groups[: len(groups)]):
        groups[number] = settings_in(own) | groups[number]
    return {**state, "param_groups": groups}


def _has_usual_groups(state: object) -> bool:
    """Return whether the state has torch's form. Another library's optimizer may have its own."""
    groups = state.get("param_groups") if isinstance(state, dict) else None
    return isinstance(groups, list) and all(isinstance(group, dict) for group in groups)


def _is_dtype(value: object) -> bool:
    return isinstance(value, torch.dtype)
