"""Reads and loads this rank's tensors of a module that was passed to `es.MemoryCheckpointer`.

The state is a `Tagged`: its `content` is a state dict, and its `tag` lists the parameters' keys.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from everstep.errors import ConfigError, StateMismatch
from everstep.state.contents import tags
from everstep.state.contents.differences import require_equal, shapes_in
from everstep.state.contents.in_place import overwrite
from everstep.state.inspection.parameter_bytes import plain_tensors
from everstep.state.layout import join
from everstep.state.manifest import Tagged
from everstep.state.module_state import ModuleState
from everstep.state.whole_state import wrapped_paths
from everstep.torch_private.modules import (
    EXTRA_STATE,
    flat_parameters,
    flat_pieces,
    is_flattened,
    is_persistent,
    own_parameters,
    without_wrappers,
)


class ModuleAdapter:
    """Reads and loads a module through its own `state_dict()`."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module

    def state(self) -> Tagged:
        state = self._module.state_dict()
        keys = _parameter_keys(self._module, state)
        return Tagged(tags.ModuleTag(keys, wrapped_paths(self._module)), state)

    def load(self, saved: Tagged, path: str) -> None:
        try:
            ModuleState(self._module).load_state_dict(saved.content)
        except ConfigError as error:
            raise StateMismatch(f"{path} cannot load the checkpoint: {error}") from error


class FlatModuleAdapter:
    """Reads and loads the local shards of a module under FSDP1 or ZeRO-3.

    `state_dict()` is not used: FSDP1's gathers the shards, and ZeRO-3's omits them.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module

    def state(self) -> Tagged:
        """Collect the shards, buffers and extra states layer by layer, without a collective."""
        # These are FSDP1's shards, by layer and by the name of the original parameter.
        pieces = flat_pieces(self._module)
        parameters: dict[str, object] = {}
        others: dict[str, object] = {}
        for prefix, layer in self._layers():
            for name, piece in pieces.get(layer, {}).items():
                shard = tags.FlatShardTag(piece.shape, piece.start)
                parameters[join(prefix, name)] = Tagged(shard, piece.elements)
            for name, parameter in own_parameters(layer).items():
                if parameter is not None and not is_flattened(parameter):
                    parameters.setdefault(join(prefix, name), _held_of(parameter))
            for name, buffer in layer.named_buffers(recurse=False, remove_duplicate=False):
                if is_persistent(layer, name):
                    others[join(prefix, name)] = buffer
            if _has_extra_state(layer):
                others[join(prefix, EXTRA_STATE)] = layer.get_extra_state()
        tag = tags.ModuleTag(tuple(parameters), wrapped_paths(self._module))
        return Tagged(tag, parameters | others)

    def load(self, saved: Tagged, path: str) -> None:
        own = self.state().content
        state = dict(saved.content)
        require_equal({join(path, key): "" for key in state}, {join(path, key): "" for key in own})
        for prefix, layer in self._layers():
            if _has_extra_state(layer):
                del own[join(prefix, EXTRA_STATE)]
                layer.set_extra_state(state.pop(join(prefix, EXTRA_STATE)))
        require_equal(shapes_in(state, path), shapes_in(own, path))
        for key, value in own.items():
            overwrite(_elements_of(value), _elements_of(state[key]))

    def _layers(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for name, layer in self._module.named_modules(remove_duplicate=False):
            yield without_wrappers(name), layer


def module_adapter(module: torch.nn.Module) -> ModuleAdapter | FlatModuleAdapter:
    if flat_parameters(module) or any(map(is_partitioned, module.parameters())):
        return FlatModuleAdapter(module)
    return ModuleAdapter(module)


def is_partitioned(parameter: torch.Tensor) -> bool:
    """Return whether ZeRO-3 has emptied the parameter, and keeps this rank's part beside it."""
    return getattr(parameter, "ds_tensor", None) is not None


def _parameter_keys(module: torch.nn.Module, state: Any) -> tuple[str, ...]:
    """Return the keys under which the module's state dict has its parameters."""
    names = tuple(without_wrappers(name) for name, _ in module.named_parameters())
    if not isinstance(state, Mapping) or all(name in state for name in names):
        return names
    # The module renames its keys, as Megatron's wrappers do, and may copy its parameters too. So
    # each tensor counts that is not a buffer's.
    # Megatron's wrapper has an attribute `buffers`.
    buffers = {_memory_of(it) for _, it in module.named_buffers()}
    return tuple(
        key
        for key, value in state.items()
        if isinstance(key, str) and not key.endswith(EXTRA_STATE)
        if not isinstance(value, torch.Tensor) or _memory_of(value) not in buffers
    )


def _memory_of(tensor: torch.Tensor) -> tuple[tuple[int, int], ...]:
    return tuple((it.data_ptr(), it.numel()) for it in plain_tensors(tensor))


def _held_of(parameter: Any) -> object:
    """Return this rank's elements of a parameter: its ZeRO-3 shard, or else the whole tensor."""
    if not is_partitioned(parameter):
        return parameter.detach()
    part = parameter.ds_tensor.detach()
    start = min(dist.get_rank(parameter.ds_process_group) * part.numel(), parameter.ds_numel)
    # The last parts end with padding.
    elements = part[: parameter.ds_numel - start]
    return Tagged(tags.FlatShardTag(tuple(parameter.ds_shape), start), elements)


def _elements_of(value: Any) -> Any:
    return value.content if type(value) is Tagged else value


def _has_extra_state(layer: torch.nn.Module) -> bool:
    return type(layer).get_extra_state is not torch.nn.Module.get_extra_state
