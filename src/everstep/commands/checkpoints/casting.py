"""Casts a state's floating-point tensors for `everstep export --dtype`."""

from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.state.layout import join
from everstep.state.whole_state import Allocate, empty_tensor


def cast(states: dict[str, Any], dtype: torch.dtype, allocate: Allocate) -> dict[str, Any]:
    """Return the states with this dtype. Dicts and lists are changed in place, and ties are kept.

    Raise ConfigError if a value would become infinite.
    """
    # Each entry also holds the original, so that no other tensor gets its address.
    done: dict[object, tuple[torch.Tensor, torch.Tensor]] = {}
    # Containers may refer to each other, so each waits here once, with its path.
    waiting: list[tuple[Any, str]] = []
    seen: set[int] = set()

    def cast_value(value: Any, path: str) -> Any:
        if isinstance(value, dict | list) and id(value) not in seen:
            seen.add(id(value))
            waiting.append((value, path))
        elif type(value) is tuple:
            return tuple(cast_value(it, join(path, at)) for at, it in enumerate(value))
        elif _has_floats(value) and value.dtype != dtype:
            view = (value.data_ptr(), value.dtype, value.shape, value.stride())
            if view not in done:
                done[view] = (value, _cast_tensor(value, dtype, allocate, path))
            return done[view][1]
        return value

    result = {name: cast_value(state, name) for name, state in states.items()}
    # The list grows while this runs over it.
    for container, path in waiting:
        is_dict = isinstance(container, dict)
        for key in _keys_to_cast(container) if is_dict else range(len(container)):
            container[key] = cast_value(container[key], join(path, key))
    return result


def _has_floats(value: object) -> bool:
    """Return whether this is a plain floating-point tensor. One of 8 bits is quantized."""
    is_plain = type(value) is torch.Tensor and value.layout is torch.strided
    return is_plain and value.is_floating_point() and value.element_size() > 1  # type: ignore[attr-defined]


def _keys_to_cast(state: dict[Any, Any]) -> list[Any]:
    """Omit an optimizer's step count, and the scales of quantized weights, which need their bits."""

    def is_scale(key: str) -> bool:
        # Examples are `layer.weight.absmax` and `layer.weight_scale`.
        layer, word, _ = key.rpartition("weight")
        weight = state.get(layer + word)
        return isinstance(weight, torch.Tensor) and not _has_floats(weight)

    return [key for key in state if key != "step" and not is_scale(str(key))]


def _cast_tensor(
    tensor: torch.Tensor, dtype: torch.dtype, allocate: Allocate, path: str
) -> torch.Tensor:
    result = empty_tensor(allocate, tensor.shape, dtype).copy_(tensor)
    if tensor.numel() and not _is_finite(result) and _is_finite(tensor):
        raise ConfigError(f"{path} has values beyond the range of {dtype}. Pass another --dtype")
    return result


def _is_finite(tensor: torch.Tensor) -> bool:
    # Unlike `isfinite()`, this needs no memory of the tensor's size.
    return all(extreme.isfinite() for extreme in tensor.aminmax())
