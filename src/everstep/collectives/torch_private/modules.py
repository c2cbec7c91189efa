"""Reads and loads the parameters and buffers of a module, where torch's public ways do not serve.

The engine uses this to check a model at each step, and to hand its state to a *joiner*, a replica
group that enters the running job. These private names are used:

`Module._parameters` and `_modules`: each step checks that a model still has the same parameters,
and with `parameters()` that check takes ten times as long.

`Module._non_persistent_buffers_set`: it tells whether a buffer is in the `state_dict()`. The only
public way to find that out is to make the whole `state_dict()`.

`Module._load_from_state_dict` and `_load_state_dict_post_hooks`: `load_state_dict` looks through
all keys for each child of a module. With 10,000 children that takes half a minute, in which the
other groups wait for a joiner.

FSDP1's `_handle`, with `uses_sharded_strategy`, `reshard`, `flat_param` and its `_local_shard`: a
joiner's rank needs only its own shards. FSDP1's `state_dict` is no way to get them: depending on
its settings, it gathers the whole model on every rank, or refuses `use_orig_params`.

FSDP2's `_get_fsdp_state()._mp_policy`: nothing public tells which policy a module was given.
"""

import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

# torch's own `load_state_dict` is quick enough while no module has more children than this.
QUICK_LOAD_CHILDREN_MAX = 128


def tables_of(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Return the live dicts in which `module` and its submodules keep parameters and children."""
    return [table for each in module.modules() for table in (each._parameters, each._modules)]


def own_parameters(module: torch.nn.Module) -> dict[str, Any]:
    """Return the module's own table of its parameters, into which `functional_call` writes."""
    return module._parameters


def is_persistent(owner: torch.nn.Module, buffer: str) -> bool:
    """Return whether this buffer is a part of its module's `state_dict()`."""
    return buffer not in owner._non_persistent_buffers_set


def load_module_state(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Do what `module.load_state_dict(state)` does, but in linear time even with many children."""
    parts = list(module.modules())
    is_wide = any(len(part._modules) > QUICK_LOAD_CHILDREN_MAX for part in parts)
    loader = getattr(module.load_state_dict, "__func__", None)
    has_own_loader = loader is not torch.nn.Module.load_state_dict
    has_hooks = any(part._load_state_dict_post_hooks for part in parts)
    # The quick way below would skip an overridden `load_state_dict`, and the post hooks.
    if not is_wide or has_own_loader or has_hooks:
        module.load_state_dict(state)
        return
    metadata = getattr(state, "_metadata", {})
    missing: list[str] = []
    unexpected: list[str] = []
    errors: list[str] = []
    strict = True

    def load(part: torch.nn.Module, part_state: dict[str, Any], prefix: str) -> None:
        part_metadata = metadata.get(prefix.removesuffix("."), {})
        part._load_from_state_dict(
            part_state, prefix, part_metadata, strict, missing, unexpected, errors
        )
        # One pass over the keys sorts them by child, where torch makes a pass for each child.
        by_child: dict[str, dict[str, Any]] = {}
        for key, value in part_state.items():
            name, dot, _ = key.removeprefix(prefix).partition(".")
            if dot and key.startswith(prefix):
                by_child.setdefault(name, {})[key] = value
        for name, child in part._modules.items():
            if child is not None:
                load(child, by_child.get(name, {}), f"{prefix}{name}.")

    load(module, dict(state), "")
    errors += [f"Missing key in state_dict: {key}" for key in missing]
    errors += [f"Unexpected key in state_dict: {key}" for key in unexpected]
    if errors:
        raise RuntimeError(
            f"Error(s) in loading state_dict for {type(module).__name__}: {'; '.join(errors)}"
        )


def fsdp2_reduce_dtype(module: Any) -> torch.dtype | None:
    """Return the `reduce_dtype` that `fully_shard` was given for this module."""
    dtype: torch.dtype | None = module._get_fsdp_state()._mp_policy.reduce_dtype
    return dtype


def is_flattened(parameter: torch.Tensor) -> bool:
    """Return whether this is one of FSDP1's flat parameters, or a view of one."""
    return hasattr(parameter, "_fsdp_flattened") or hasattr(parameter, "_is_flat_param")


def flat_parameters(module: torch.nn.Module) -> list[Tensor]:
    """Return FSDP1's flat parameters of this module. They are the ones that autograd sees."""
    return [handle.flat_param for handle in _flat_handles(module)]


def flat_shards(module: torch.nn.Module) -> list[Tensor]:
    """Return this rank's shard of each flat parameter.

    Gathered copies are freed first, so the caller may overwrite the shards.
    """
    free_gathered_copy = True
    for handle in _flat_handles(module):
        # A parameter without `_local_shard` has never been gathered.
        if handle.uses_sharded_strategy and hasattr(handle.flat_param, "_local_shard"):
            handle.reshard(free_gathered_copy)
    return [flat.data for flat in flat_parameters(module)]


def _flat_handles(module: torch.nn.Module) -> list[Any]:
    # If nobody has imported FSDP, no module can be wrapped in it.
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return []
    parts = fsdp.FullyShardedDataParallel.fsdp_modules(module)
    return [part._handle for part in parts if part._handle is not None]
