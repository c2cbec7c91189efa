"""Lets `torch.distributed.checkpoint.load` read a state saved by an earlier release of Everstep.

A script passes the current `state_dict()` to `dcp.load` to be filled, and torch refuses a
checkpoint that lacks any of its keys. So each new key, even the version number, would make all
older checkpoints unloadable. The script calls `dcp.load` itself, so Everstep cannot pass options.
The only way left is to patch torch's default planner. The patch affects only Everstep's states.

It is never undone, since a script loads its Manager's state while that does not run.
"""

import functools
import sys
from collections.abc import Collection, Mapping
from typing import Any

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
