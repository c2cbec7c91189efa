"""Lets `torch.distributed.checkpoint.load` read a state saved by an earlier release of Everstep.

A script passes the current `state_dict()` to `dcp.load` to be filled, and torch refuses a
checkpoint that lacks any of its keys. So each new key, even the version number, would make all
older checkpoints unloadable. The script calls `dcp.load` itself, so Everstep cannot pass options.
The only way left is to patch torch's default planner. The patch affects only Everstep's states,
and keys that would be missing because of the prefix of es.DistributedDataParallel, the *wrapper*: a
script that saved `module.fc.weight` before release 0.6 may now ask for `fc.weight`
(torch_private/wrapper_prefix.py).

The patch is never undone, since a script may load its Manager's state while no Manager is running.
"""

import functools
import operator
import sys
from collections.abc import Collection, Mapping
from typing import Any

from everstep.import_hooks import after_import
from everstep.torch_private.wrapper_prefix import adopt_current_names, saved_names

PLANNER_MODULE = "torch.distributed.checkpoint.default_planner"


def let_dcp_omit_keys(marker_key: str) -> None:
    """Make `dcp.load` skip the keys of Everstep's own state dicts that the checkpoint lacks.

    A dict counts as Everstep's if it has the key `marker_key`.

    Nothing happens in a script that has not imported torch.distributed.checkpoint.
    """
    planner = getattr(sys.modules.get(PLANNER_MODULE), "DefaultLoadPlanner", None)
    if planner is not None:
        _patch_planner(planner, marker_key)


@functools.cache
def _patch_planner(planner: Any, marker_key: str) -> None:
    """Patch the planner class. The cache keeps a repeated call from patching it again."""
    original_set_up = planner.set_up_planner

    @functools.wraps(original_set_up)
    def set_up_planner(
        self: object, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        if metadata is not None:
            _drop_unsaved(state_dict, "", metadata.state_dict_metadata, marker_key)
        original_set_up(self, state_dict, metadata, *args, **kwargs)

    planner.set_up_planner = set_up_planner


def _drop_unsaved(state: object, prefix: str, saved: Collection[str], marker_key: str) -> None:
    """Find Everstep's dicts within `state`, and delete from them the keys that were not saved.

    `saved` has the names in the checkpoint. torch names each value by its path, such as
    "manager.step". `prefix` is the path of `state` itself, such as "manager.".
    """
    if isinstance(state, dict) and marker_key in state:
        is_saved = {key: _is_saved(f"{prefix}{key}", saved) for key in state}
        # If the checkpoint has nothing of this state, torch is right to refuse it.
        if any(is_saved.values()):
            for key in [key for key in state if not is_saved[key]]:
                del state[key]
    elif isinstance(state, Mapping):
        for key, value in state.items():
            _drop_unsaved(value, f"{prefix}{key}.", saved, marker_key)
    elif isinstance(state, list):
        for index, value in enumerate(state):
            _drop_unsaved(value, f"{prefix}{index}.", saved, marker_key)


def _is_saved(path: str, saved: Collection[str]) -> bool:
    return path in saved or any(name.startswith(f"{path}.") for name in saved)


@functools.cache
def let_dcp_match_wrapper_prefix() -> None:
    """Make `dcp.load` find the values that were saved with or without the wrapper's prefix."""
    after_import(PLANNER_MODULE, lambda module: _match_wrapper_prefix(module.DefaultLoadPlanner))


def _match_wrapper_prefix(planner: Any) -> None:
    original_create_plan = planner.create_local_plan
    original_load_bytes = planner.load_bytes

    # This comes after `set_up_planner`, in which a script's subclass may rename keys by itself.
    @functools.wraps(original_create_plan)
    def create_local_plan(self: Any) -> Any:
        # The planner's flat dict maps a name in the checkpoint to the script's tensor, and
        # `mappings` to the place in the script's dict. So the script's own keys do not change.
        if self.flatten_state_dict and self.metadata is not None:
            names = saved_names(self.state_dict, self.metadata.state_dict_metadata)
            if names:
                self.state_dict = {names.get(key, key): it for key, it in self.state_dict.items()}
                self.mappings = {names.get(key, key): it for key, it in self.mappings.items()}
        return original_create_plan(self)

    # An optimizer's parameter group lists its parameters by name. If those names were left as they
    # were saved, `set_state_dict` would drop the group's settings, such as its learning rate.
    @functools.wraps(original_load_bytes)
    def load_bytes(self: Any, read_item: Any, value: Any) -> None:
        original_load_bytes(self, read_item, value)
        name = read_item.dest_index.fqn
        path = self.mappings.get(name, ())
        if path[-1:] == ("params",) and "param_groups" in path:
            loaded = functools.reduce(operator.getitem, path, self.original_state_dict)
            adopt_current_names(loaded, self.state_dict.get(name))

    planner.create_local_plan = create_local_plan
    planner.load_bytes = load_bytes
