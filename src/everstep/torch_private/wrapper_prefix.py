"""Loads a saved state whether or not its keys have the wrapper's prefix, `module.`.

Since release 0.6, `es.DistributedDataParallel` passes `isinstance` for torch's class. So a script
that unwraps its model by that test, or calls torch's `get_state_dict`, saves `fc.weight` where it
used to save `module.fc.weight`. The same script must load the files of both kinds.

Keys are renamed only if they do not match as they are, and do match afterwards.

Every layer may import this file, so it does not import torch. A pickled module names its load hook
by this file's path, so the hooks must stay importable from here.
"""

import copy
import functools
import logging
import re
import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any

_PREFIX = "module."
# A script that unwraps `torch.compile` too did not reach a compiled module within the wrapper.
_PREFIXES = (_PREFIX, f"{_PREFIX}_orig_mod.")
# torch's activation checkpointing and FSDP1 add these to a parameter's name, but not to its key.
_NOT_IN_KEYS = re.compile(r"_(checkpoint|fsdp)_wrapped_module\.")

_NOTHING_TO_LOAD = (
    "load_state_dict() was given an empty dict, so the %s keeps its weights. If the script filters "
    "a checkpoint's keys, remove the prefix `module.` from them first: a checkpoint that was saved "
    "under Everstep 0.5 or earlier may have it"
)

log = logging.getLogger("everstep")


# ---- Module.load_state_dict


def accept_both_key_forms(wrapper: Any) -> None:
    """Let a wrapper and the module within it load each other's `state_dict()`.

    Copies of the module, such as an average of its weights, inherit its hook.
    """
    wrapper.register_load_state_dict_pre_hook(add_prefix)
    wrapper.module.register_load_state_dict_pre_hook(strip_prefix)
    if (original := dict(wrapper.module.named_children()).get("_orig_mod")) is not None:
        original.register_load_state_dict_pre_hook(strip_prefix)
        _keep_hook_in_copies(wrapper.module)


def _keep_hook_in_copies(compiled: Any) -> None:
    """Hook each deep copy of a compiled module. torch builds those anew, without any hooks."""
    if hasattr(compiled, "__deepcopy__"):
        return
    # A strong reference would keep a deleted model's memory until the next garbage collection.
    reference = weakref.ref(compiled)

    def deepcopy(memo: dict[int, Any]) -> Any:
        source: Any = reference()
        del vars(source)["__deepcopy__"]
        try:
            result = copy.deepcopy(source, memo)
        finally:
            _keep_hook_in_copies(source)
        result.register_load_state_dict_pre_hook(strip_prefix)
        _keep_hook_in_copies(result)
        return result

    # `setattr` would be forwarded to the original module.
    vars(compiled)["__deepcopy__"] = deepcopy


def strip_prefix(module: Any, state: dict[str, Any], path: str, *_: object) -> None:
    """The load hook of a wrapped module. `path` is the module's place within the loaded one."""
    if not state and not path:
        log.warning(_NOTHING_TO_LOAD, type(module).__name__)
    for prefix in _PREFIXES:
        _rename_if_better(module, state, path, old=path + prefix, new=path)


def add_prefix(wrapper: Any, state: dict[str, Any], path: str, *_: object) -> None:
    """The load hook of a wrapper."""
    for prefix in _PREFIXES:
        _rename_if_better(wrapper, state, path, old=path, new=path + prefix)


def _rename_if_better(module: Any, state: dict[str, Any], path: str, *, old: str, new: str) -> None:
    """Replace `old` by `new` at the start of the keys, if more of the module's tensors load then.

    `state` is torch's own copy of the script's dict.
    """
    renamed = {key: new + key.removeprefix(old) for key in state if key.startswith(old)}
    if not renamed:
        return
    # `state_dict()` cannot provide the keys, since under FSDP1 it is a collective.
    tensors = (
        *module.named_parameters(remove_duplicate=False),
        *module.named_buffers(remove_duplicate=False),
    )
    own = {path + _NOT_IN_KEYS.sub("", name): tensor for name, tensor in tensors}
    if all(key in own or new_key not in own for key, new_key in renamed.items()):
        return
    # A script may merge a checkpoint into the module's own `state_dict()`. The module's own entries
    # then load nothing, so they do not count as a match.
    unchanged = {key for key in own.keys() & state if _is_same_memory(own[key], state[key])}
    renamed = {key: new_key for key, new_key in renamed.items() if key not in unchanged}
    loaded_as_is = (own.keys() & state) - unchanged
    loaded_if_renamed = own.keys() & renamed.values()
    if not loaded_if_renamed > loaded_as_is:
        return
    _log_renaming()
    state.update({new_key: state.pop(key) for key, new_key in renamed.items()})
    # torch looks up each layer's version by its path. Without one, a layer takes its state for
    # that of an old torch, and a quantization observer then resets a value.
    versions = getattr(state, "_metadata", {})
    for layer, version in list(versions.items()):
        layer_prefix = f"{layer}.".removeprefix(".")
        if layer_prefix.startswith(old):
            versions.setdefault((new + layer_prefix.removeprefix(old)).removesuffix("."), version)


def _is_same_memory(own: Any, value: Any) -> bool:
    try:
        return bool(own.data_ptr() == value.data_ptr() != 0)
    except AttributeError, RuntimeError, ValueError:
        # The value is not a tensor, or one of the two has no storage of its own.
        return False


# ---- checkpoints that are matched against the script's current state


def saved_names(wanted: Collection[str], saved: Collection[str]) -> dict[str, str]:
    """Return the saved name for each wanted one that differs from it by the wrapper's prefix.

    Names are dotted paths, and the prefix may stand in the middle, as it does in
    `optimizer.state.module.fc.weight.exp_avg`.
    """
    wanted, saved = set(wanted), set(saved)
    if wanted <= saved:
        return {}
    saved_without_prefix = {long: short for short, long in _with_prefix(saved, wanted).items()}
    found = saved_without_prefix | _with_prefix(wanted, saved)
    if found:
        _log_renaming()
    return found


def _with_prefix(short: set[str], long: set[str]) -> dict[str, str]:
    """Pair the names in `short` with those in `long` that have the prefix in addition."""
    places = {
        (parent, prefix)
        for name in short - long
        for parent in _parents(name)
        for prefix in _PREFIXES
        if parent + prefix + name.removeprefix(parent) in long
    }
    found: dict[str, str] = {}
    # The names below one parent move together, since the model may itself have a child `module`.
    for parent, prefix in sorted(places):
        below = (name for name in short - found.keys() if name.startswith(parent))
        candidates = {name: parent + prefix + name.removeprefix(parent) for name in below}
        pairs = {name: other for name, other in candidates.items() if other in long}
        after = set(pairs.values())
        is_taken = not after.isdisjoint(short - pairs.keys())
        if after > long.intersection(pairs) and not is_taken:
            found |= pairs
    return found


def _parents(name: str) -> Iterator[str]:
    """Yield "", "a." and "a.b." for "a.b.c"."""
    yield ""
    yield from (name[: dot.end()] for dot in re.finditer(r"\.", name))


def adopt_current_names(saved: object, current: object) -> None:
    """Change a nested state in place, where its names differ from `current` only by the prefix."""
    if isinstance(saved, dict) and isinstance(current, Mapping):
        if renamed := _complete_renaming(saved.keys(), current.keys()):
            saved.update({renamed.get(key, key): saved.pop(key) for key in list(saved)})
        for key in saved.keys() & current.keys():
            adopt_current_names(saved[key], current[key])
    elif isinstance(saved, list) and isinstance(current, list):
        # In the result of `get_state_dict`, each parameter group lists its parameters by name.
        if renamed := _complete_renaming(saved, current):
            saved[:] = [renamed.get(name, name) for name in saved]
        for saved_item, current_item in zip(saved, current, strict=False):
            adopt_current_names(saved_item, current_item)


def _complete_renaming(saved: Collection[Any], current: Collection[Any]) -> dict[str, str]:
    """Return the current name of each saved one that differs, or {} unless all match then."""
    if len(saved) != len(current) or not all(isinstance(it, str) for it in (*saved, *current)):
        return {}
    renamed = {old: new for new, old in saved_names(current, saved).items()}
    return renamed if {renamed.get(name, name) for name in saved} == set(current) else {}


@functools.cache
def _log_renaming() -> None:
    log.info("a saved state's keys differ by the prefix `module.`, and are matched without it")
