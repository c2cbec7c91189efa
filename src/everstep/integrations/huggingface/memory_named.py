"""Finds the checkpoint that the script has passed as `resume_from_checkpoint`, and its step."""

import importlib
import json
import os
from pathlib import Path
from typing import Any

from everstep.integrations.memory.named_checkpoint import Named


def named_by(trainer: Any, argument: object) -> Named | None:
    """Return the checkpoint that this value of `resume_from_checkpoint` names, if any."""
    args = trainer.args
    latest = None
    if argument and os.path.isdir(args.output_dir):
        utilities = importlib.import_module("transformers.trainer_utils")
        latest = utilities.get_last_checkpoint(args.output_dir)
    if argument is True:
        return latest and Named(latest, _step_of, is_latest=True)
    if not isinstance(argument, str | os.PathLike) or not (path := os.fspath(argument)):
        return None
    # With this limit, the end of a training deletes the latest checkpoint, and keeps the best.
    return Named(path, _step_of, is_latest=args.save_total_limit == 1 and path == latest)


def _step_of(folder: str) -> int | None:
    try:
        return int(json.loads(Path(folder, "trainer_state.json").read_bytes())["global_step"])
    except OSError, ValueError, KeyError, TypeError:
        return None
