"""Loads an optimizer's state exactly as it was saved.

torch's `load_state_dict` converts each tensor of a parameter's state to the dtype and the device of
that parameter. So the float32 moments of bfloat16 weights lose two thirds of their digits, an
integer counter becomes a float, and offloaded state moves to the GPU. It also garbles strings, and
raises for named tuples and NumPy arrays.
"""

import collections
import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from everstep.state.nested import items_of, map_tensors, tensors_in, with_items
from everstep.state.param_groups import SettingKey, groups_of, keeping_groups, settings_in

IsPlaced = Callable[[torch.Tensor], bool]


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in groups_of(optimizer) for parameter in group["params"]]


def steps_made_by(optimizer: Optimizer) -> int:
    """Return the optimizer's count of steps. If it keeps none, return 1 once it has any state."""
    # An optimizer that wraps others may have no state of its own.
    first = next(iter(getattr(optimizer, "state", {}).values()), None)
    step = first.get("step", 1) if isinstance(first, dict) and first else 0
    is_number = (
        step.numel() == 1 if isinstance(step, torch.Tensor) else isinstance(step, int | float)
    )
    return int(step) if is_number else 1


def is_zero_redundancy(optimizer: object) -> bool:
    """Recognize a ZeroRedundancyOptimizer, without importing that class.

    Its `state_dict()` needs all shards on one rank. So each rank saves the state of `optim`
    instead, the inner optimizer that has its shard.
    """
    package = sys.modules.get("torch.distributed.optim")
    return package is not None and isinstance(optimizer, package.ZeroRedundancyOptimizer)


def is_standard(state: object) -> bool:
    """Return whether this has the form of torch's own `Optimizer.state_dict()`."""
    if not isinstance(state, dict) or not isinstance(state.get("state"), dict):
        return False
    groups = state.get("param_groups")
    return isinstance(groups, list) and all("params" in group for group in groups)


def has_own_load(optimizer: Optimizer) -> bool:
    return getattr(optimizer.load_state_dict, "__func__", None) is not Optimizer.load_state_dict


def copy_settings(source: Optimizer, target: Optimizer) -> None:
    for source_group, target_group in zip(source.param_groups, target.param_groups, strict=True):
        target_group.update(settings_in(source_group))


def load_optimizer(
    optimizer: Any,
    state: Any,
    targets: Mapping[SettingKey, Any] | None = None,
    is_placed: IsPlaced = lambda _: True,
) -> None:
    """Load a state dict, or this rank's shard into a ZeroRedundancyOptimizer.

    The parameter groups keep their dicts, and the tensors in `targets` (param_groups.py). A
    tensor of the state stays on its device if `is_placed`, and otherwise goes where torch puts it.
    """
    with keeping_groups(optimizer, targets):
        if is_zero_redundancy(optimizer):
            _load(optimizer.optim, state, is_placed)
            copy_settings(optimizer.optim, optimizer)
        else:
            _load(optimizer, state, is_placed)


def _load(optimizer: Optimizer, state: Any, is_placed: IsPlaced) -> None:
    if not is_standard(state):
        optimizer.load_state_dict(state)
        return
    if has_own_load(optimizer):
        # The optimizer's own method expects the usual form, so torch's changes can only be undone
        # afterwards.
        owners = _owners_in(state, optimizer)
        optimizer.load_state_dict(state)
        for key, (parameter, _) in owners.items():
            if isinstance(loaded := optimizer.state.get(parameter), dict):
                loaded.update(_restored(loaded, state["state"][key], parameter, is_placed))
        return

    # A tensor that one of the optimizer's hooks has put into the state belongs with its parameter.
    saved = set(map(id, tensors_in(state["state"])))
    hook = functools.partial(_by_parameter, is_placed=lambda it: id(it) in saved and is_placed(it))
    # This hook is the last, so the optimizer's own hooks still see the usual form.
    with optimizer.register_load_state_dict_pre_hook(hook):
        optimizer.load_state_dict(state)


def _owners_in(state: Any, optimizer: Optimizer) -> dict[Any, tuple[torch.Tensor, Any]]:
    """Return the parameter and the saved group for each key that has an entry in this state dict."""
    # torch matches the saved keys to the parameters in this order, and raises if they do not fit.
    saved = [(key, group) for group in state["param_groups"] for key in group["params"]]
    pairs = zip(saved, parameters_of(optimizer), strict=False)
    return {key: (parameter, group) for (key, group), parameter in pairs if key in state["state"]}


def _by_parameter(optimizer: Optimizer, state: Any, is_placed: IsPlaced) -> Any:
    """Return the state dict with the parameters themselves as the keys of their entries.

    torch takes an entry as it is if its key is not that of a saved parameter. So nothing is
    converted, and no second copy takes memory.
    """
    owners = _owners_in(state, optimizer)
    entries = {key: it for key, it in state["state"].items() if key not in owners}
    for key, (parameter, group) in owners.items():
        entries[parameter] = _placed(state["state"][key], parameter, group, is_placed)
    return state | {"state": entries}


def _placed(
    saved: Any, parameter: torch.Tensor, group: Mapping[str, Any], is_placed: IsPlaced
) -> Any:
    """Return a parameter's state with each tensor on the device on which it belongs."""

    def place(tensor: torch.Tensor) -> torch.Tensor:
        # Most optimizers count their steps on the CPU.
        is_step = isinstance(saved, dict) and tensor is saved.get("step")
        stays = is_step and not (group.get("fused") or group.get("capturable"))
        return tensor if stays or is_placed(tensor) else tensor.to(parameter.device)

    return map_tensors(place, saved)


def _restored(loaded: Any, saved: Any, parameter: torch.Tensor, is_placed: IsPlaced) -> Any:
    """Return `loaded`, which `load_state_dict` has made of `saved`, with torch's changes undone."""
    if isinstance(loaded, torch.Tensor) and isinstance(saved, torch.Tensor):
        # A cast to another dtype than the parameter's is the optimizer's own choice.
        was_cast = loaded.dtype != saved.dtype and loaded.dtype == parameter.dtype
        device = saved.device if is_placed(saved) else loaded.device
        if was_cast or (loaded.device != device and loaded.dtype == saved.dtype):
            return saved if saved.device == device else saved.to(device)
        return loaded
    if isinstance(saved, str) and isinstance(loaded, str):
        return saved
    own, saved_items = items_of(loaded), items_of(saved)
    restore = functools.partial(_restored, parameter=parameter, is_placed=is_placed)
    items = own | {key: restore(own[key], it) for key, it in saved_items.items() if key in own}
    # torch makes a plain dict of any dict, and a deque without its `maxlen`.
    has_lost_class = isinstance(saved, dict | collections.deque) and isinstance(saved, type(loaded))
    if has_lost_class and own.keys() == saved_items.keys():
        return with_items(saved, items)
    return with_items(loaded, items) if own else loaded
