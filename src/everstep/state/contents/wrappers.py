"""Matches a module's saved keys to the script's, if DDP or `torch.compile` was added or removed.

Each of those wrappers holds the module in an attribute, whose name becomes a part of its keys.
"""

import collections
from collections.abc import Collection, Mapping
from typing import Any

from everstep.torch_private.modules import STATE_METADATA

_WRAPPER_ATTRIBUTES = ("module", "_orig_mod")
# Importing the first of these classes would take a second.
WRAPPER_CLASSES = ("OptimizedModule", "DistributedDataParallel")


def is_wrapper(layer: object) -> bool:
    """Return whether this is DDP, or the result of `torch.compile`."""
    return type(layer).__name__ in WRAPPER_CLASSES


def unwrapped_name(name: str) -> str:
    """Return the name of a tensor or a layer without the parts that wrappers may have added.

    A script's own layer may be called `module` too, so two names can give the same result.
    """
    return ".".join(part for part in name.split(".") if part not in _WRAPPER_ATTRIBUTES)


def own_names(saved: Collection[str], own: Collection[str]) -> dict[str, str]:
    """Return the script's name for each saved one that differs from it only by wrappers.

    A name is omitted if several names on either side would match.
    """
    candidates = _by_unwrapped_name(own)
    pairs = ((name, candidates.get(key, name)) for key, name in _by_unwrapped_name(saved).items())
    return {name: own_name for name, own_name in pairs if name != own_name}


def with_own_keys(saved: Mapping[str, Any], own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a saved state dict with the keys of the script's."""
    renamed = {} if saved.keys() == own.keys() else own_names(saved, own)
    if not renamed:
        return saved
    state = collections.OrderedDict((renamed.get(key, key), it) for key, it in saved.items())
    # torch keeps each layer's version here. A wrapper comes before the layer that it holds, so the
    # layer's entry replaces the wrapper's.
    versions = {unwrapped_name(key): it for key, it in getattr(saved, STATE_METADATA, {}).items()}
    layers = getattr(own, STATE_METADATA, {})
    metadata = {key: versions.get(unwrapped_name(key), it) for key, it in layers.items()}
    setattr(state, STATE_METADATA, metadata)
    return state


def _by_unwrapped_name(names: Collection[object]) -> dict[str, str]:
    groups = collections.defaultdict(list)
    for name in set(names):
        if isinstance(name, str):
            groups[unwrapped_name(name)].append(name)
    return {key: group[0] for key, group in groups.items() if len(group) == 1}
