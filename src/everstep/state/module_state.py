"""Saves and loads a wrapped module's state, with care for quantized layers such as QLoRA's.

A *quantized layer* here is a layer with frozen weights whose `state_dict()` has entries that are
neither parameters nor buffers: the scales of its weights. Such layers are made to be loaded once,
by `from_pretrained`. The 4-bit layers of bitsandbytes reject the scales that they have saved, and
its 8-bit layers do so once they have been called.

Every group normally builds the same frozen layers by itself. So the layer's own loader is called
only if the layer cannot get the job's values without it.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.state.layout import as_bytes, flatten
from everstep.state.sharded import local_of
from everstep.torch_private.modules import has_own_saver, load_module_state

_CANNOT_LOAD = (
    "{key} differs from the job's, and its layer, a {layer}, cannot load it. Every process must "
    "load the same base model, and quantize it with the same settings, as when the job first "
    "started"
)


class ModuleState:
    """Stands in for a module's `state_dict` and `load_state_dict`."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        layers = {name: it for name, it in module.named_modules() if _is_quantized(it)}
        # bitsandbytes casts a bias to the dtype of the layer's input. The state keeps the first
        # dtype, or it would not fit a group that has not called the layer yet.
        self._bias_dtypes = {
            f"{name}.bias".removeprefix("."): bias.dtype
            for name, layer in layers.items()
            if isinstance(bias := getattr(layer, "bias", None), torch.Tensor)
        }

    def state_dict(self) -> dict[str, Any]:
        state = self._module.state_dict()
        for key in self._bias_dtypes.keys() & state.keys():
            state[key] = state[key].to(self._bias_dtypes[key])
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load `state`. Raises ConfigError if a quantized layer cannot take its values."""
        loaders = {layer: _load_layer for layer in self._module.modules() if _is_quantized(layer)}
        load_module_state(self._module, state, loaders)


def _is_quantized(layer: torch.nn.Module) -> bool:
    """Return whether this is a *quantized layer*, as defined at the top of this file."""
    if not has_own_saver(layer):
        return False
    # The `state_dict()` of a parent has its children's scales too, so only a leaf counts.
    is_leaf = all(name == "parametrizations" for name, _ in layer.named_children())
    parameters = dict(layer.named_parameters(remove_duplicate=False))
    is_all_trained = bool(parameters) and all(it.requires_grad for it in parameters.values())
    if not is_leaf or is_all_trained:
        return False
    buffers = dict(layer.named_buffers(remove_duplicate=False))
    return bool(layer.state_dict().keys() - {*parameters, *buffers, "_extra_state"})


def _load_layer(
    layer: torch.nn.Module, state: Mapping[str, Any], prefix: str, own_loader: Callable[[], None]
) -> None:
    """Give the layer the values of `state`, whose keys begin with `prefix`."""
    # Most entries are the tensors that the layer computes with. If the job's state has the same
    # memory, as it has for all that this group held already, `copy_` does nothing.
    written = {}
    for key, own in layer.state_dict(prefix=prefix).items():
        value = state.get(key)
        are_tensors = isinstance(own, torch.Tensor) and isinstance(value, torch.Tensor)
        if are_tensors and own.shape == state[key].shape:
            written[key] = own.copy_(state[key])
    if _first_difference(layer, state, prefix, written) is None:
        return
    own_loader()
    if (differing := _first_difference(layer, state, prefix, written)) is not None:
        raise ConfigError(_CANNOT_LOAD.format(key=differing, layer=type(layer).__name__))


def _first_difference(
    layer: torch.nn.Module,
    state: Mapping[str, Any],
    prefix: str,
    written: Mapping[str, torch.Tensor],
) -> str | None:
    """Return the key of an entry in which the layer differs from `state`, or None."""
    for key, own in layer.state_dict(prefix=prefix).items():
        # An entry that the layer makes anew for each `state_dict()` has not kept what was written.
        is_written = (
            key in written and local_of(own).data_ptr() == local_of(written[key]).data_ptr()
        )
        if not is_written and not _are_equal(own, state.get(key)):
            return key
    return None


def _are_equal(own: object, other: object) -> bool:
    """Compare two entries bit for bit. Each may be a tensor, a plain value, or a tree of those."""
    own_tree, own_tensors = flatten({"": own})
    other_tree, other_tensors = flatten({"": other})
    return own_tree == other_tree and all(
        torch.equal(as_bytes(local_of(ours)).cpu(), as_bytes(local_of(theirs)).cpu())
        for ours, theirs in zip(own_tensors.values(), other_tensors.values(), strict=True)
    )
