"""Reads and loads the parameters and buffers of a module, where torch's public ways do not serve.

The engine uses this to check a model at each step, and to hand its state to a *joiner*, a replica
group that enters the running job. These private names are used:

`Module._parameters` and `_modules`: each step checks that a model still has the same parameters,
and with `parameters()` that check takes ten times as long.

`Module._non_persistent_buffers_set`: it tells whether a buffer is in the `state_dict()`. The only
public way to find that out is to make the whole `state_dict()`.

`Module._load_from_state_dict`, `_load_state_dict_post_hooks` and `_IncompatibleKeys`:
`load_state_dict` looks through all keys for each child of a module. With 10,000 children that takes
half a minute, in which the other groups wait for a joiner. Nor can it skip a layer.

`Module._save_to_state_dict` and `_state_dict_hooks`: they tell which layers may save more than
their parameters and buffers, without a call of each layer's `state_dict()`.

FSDP1's `_handle`, with `uses_sharded_strategy`, `reshard`, `flat_param` and its `_local_shard`: a
joiner's rank needs only its own shards. FSDP1's `state_dict` cannot provide them: depending on
its settings, it gathers the whole model on every rank, or refuses `use_orig_params`. The flat
parameter's `_param_infos`, `_shared_param_infos`, `_shapes` and `_shard_param_infos` say which
elements of which parameter a shard has.

The tables in `_HOOK_TABLES`, a tensor's `_post_accumulate_grad_hooks`, and DDP's `_comm_hooks`:
nothing public lists the hooks of a module, a parameter or an optimizer.

FSDP2's `_get_fsdp_state()._mp_policy`: nothing public tells which policy a module was given.
"""

import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.modules.module import _IncompatibleKeys

# torch's own `load_state_dict` is quick enough while no module has more children than this.
QUICK_LOAD_CHILDREN_MAX = 128
# A state dict has the result of a module's `get_extra_state()` under this name.
EXTRA_STATE = "_extra_state"
# A state dict has the version of each layer in this attribute.
STATE_METADATA = "_metadata"
_WRAPPERS = ("_fsdp_wrapped_module", "_checkpoint_wrapped_module")
_HOOK_TABLES = (
    *("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"),
    *("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"),
)

# This gets a layer, its entries, the prefix of their keys, and a function that loads as torch does.
LayerLoader = Callable[[torch.nn.Module, Mapping[str, Any], str, Callable[[], None]], None]


def tables_of(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Return the live dicts in which `module` and its submodules keep parameters and children."""
    return [table for each in module.modules() for table in (each._parameters, each._modules)]


def own_parameters(module: torch.nn.Module) -> dict[str, Any]:
    """Return the module's own table of its parameters, into which `functional_call` writes."""
    return module._parameters


def hooks_of(owner: object) -> list[object]:
    """Return the hooks that run in the training steps of a module, a parameter or an optimizer."""
    if isinstance(owner, Tensor):
        tables: list[Any] = [owner._backward_hooks, owner._post_accumulate_grad_hooks]
        return [hook for it in tables if it for hook in it.values()]
    fields = vars(owner)
    hooks = [hook for it in map(fields.get, _HOOK_TABLES) if it for hook in it.values()]
    return hooks + [hook for hook, _ in fields.get("_comm_hooks", ())]


def is_persistent(owner: torch.nn.Module, buffer: str) -> bool:
    """Return whether this buffer is a part of its module's `state_dict()`."""
    return buffer not in owner._non_persistent_buffers_set


def without_wrappers(name: str) -> str:
    """Return the name of a parameter or a layer as a state dict has it."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


def has_own_saver(module: torch.nn.Module) -> bool:
    """Return whether the module customizes its `state_dict()`, by an override or a hook."""
    kind = type(module)
    return (
        kind._save_to_state_dict is not torch.nn.Module._save_to_state_dict
        or kind.state_dict is not torch.nn.Module.state_dict
        or bool(module._state_dict_hooks)
    )


def load_module_state(
    module: torch.nn.Module,
    state: dict[str, Any],
    loaders: Mapping[torch.nn.Module, LayerLoader] | None = None,
) -> None:
    """Do what `module.load_state_dict(state)` does, but in linear time even with many children.

    The submodules in `loaders` are loaded by those functions, which also check their keys.
    """
    is_wide = any(len(part._modules) > QUICK_LOAD_CHILDREN_MAX for part in module.modules())
    loader = getattr(module.load_state_dict, "__func__", None)
    has_own_loader = loader is not torch.nn.Module.load_state_dict
    # The way below would skip an overridden `load_state_dict`.
    if has_own_loader or not (is_wide or loaders):
        module.load_state_dict(state)
        return
    metadata = getattr(state, "_metadata", {})
    missing: list[str] = []
    unexpected: list[str] = []
    errors: list[str] = []
    strict = True

    def load(part: torch.nn.Module, part_state: dict[str, Any], prefix: str) -> None:
        if loaders and part in loaders:
            as_torch = functools.partial(load_as_torch, part, dict(part_state), prefix, [])
            loaders[part](part, part_state, prefix, as_torch)
        else:
            load_as_torch(part, part_state, prefix, unexpected)

    def load_as_torch(
        part: torch.nn.Module, part_state: dict[str, Any], prefix: str, unexpected: list[str]
    ) -> None:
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
        for hook in part._load_state_dict_post_hooks.values():
            hook(part, _IncompatibleKeys(missing, unexpected))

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


class FlatPiece(NamedTuple):
    """This rank's elements of a parameter that FSDP1 has flattened, which begin at `start`."""

    shape: tuple[int, ...]
    start: int
    elements: Tensor


def flat_pieces(module: torch.nn.Module) -> dict[torch.nn.Module, dict[str, FlatPiece]]:
    """Return views of the shards, by the layer and the name of each original parameter."""
    pieces: dict[torch.nn.Module, dict[str, FlatPiece]] = {}
    for handle, data in zip(_flat_handles(module), flat_shards(module), strict=True):
        flat = handle.flat_param
        # Without sharding, the data may be a copy in lower precision.
        shard = getattr(flat, "_local_shard", data)
        for origin, shape, part in zip(
            flat._param_infos, flat._shapes, flat._shard_param_infos, strict=True
        ):
            elements = shard.narrow(0, part.offset_in_shard or 0, part.numel_in_shard or 0)
            piece = FlatPiece(tuple(shape), part.intra_param_start_idx or 0, elements)
            pieces.setdefault(origin.module, {})[origin.param_name] = piece
        for tied in flat._shared_param_infos:
            piece = pieces[tied.prim_module][tied.prim_param_name]
            pieces.setdefault(tied.module, {})[tied.param_name] = piece
    return pieces


def _flat_handles(module: torch.nn.Module) -> list[Any]:
    # If nobody has imported FSDP, no module can be wrapped in it.
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None:
        return []
    parts = fsdp.FullyShardedDataParallel.fsdp_modules(module)
    return [part._handle for part in parts if part._handle is not None]
