"""Finds the checkpoint that the script has passed to `fit` as `ckpt_path`, and its step."""

import functools
import os
from pathlib import Path
from typing import Any

from everstep.integrations.memory.named_checkpoint import Named, NamedCheckpoint
from everstep.state.inspection.frames import outside_frames

# In a sharded checkpoint of FSDP or DeepSpeed, these files have Lightning's own state.
_FILES_WITH_STEP = ("meta.pt", "*/*rank_00_model_states.pt")


def named_by(trainer: Any) -> Named | None:
    """Return the checkpoint of the current `fit`, if any. Call this within a callback's `setup`."""
    # With a sharded strategy, Lightning shows the path to no hook until the optimizers exist.
    frames = (it.variables() for it in outside_frames() if it.code.co_name == "_run")
    arguments = next((it for it in frames if it.get("self") is trainer), {})
    if not arguments.get("ckpt_path"):
        return None
    # Only later releases of Lightning have this argument.
    options = {key: arguments[key] for key in arguments.keys() & {"weights_only"}}
    return Named(str(arguments["ckpt_path"]), functools.partial(_step_of, trainer, options))


def note_saves(trainer: Any, named: NamedCheckpoint) -> None:
    """Note what the ModelCheckpoint callbacks have saved since the last call."""
    callbacks = trainer.checkpoint_callbacks
    step = max((getattr(it, "_last_global_step_saved", 0) for it in callbacks), default=0)
    # That count is 0 again after a resume.
    if step:
        named.note_save(step, [getattr(it, "last_model_path", "") for it in callbacks])


def _step_of(trainer: Any, options: dict[str, Any], path: str) -> int | None:
    if os.path.isdir(path):
        files = (it for pattern in _FILES_WITH_STEP for it in Path(path).glob(pattern))
        path = str(min(files, default=path))
    try:
        state = trainer.strategy.checkpoint_io.load_checkpoint(path, map_location="meta", **options)
        return int(state["global_step"])
    except Exception:  # A torn file may raise anything, and Everstep's checkpoint is intact.
        return None
