"""The progress of Hugging Face's Trainer, as a joining group gets it and as a checkpoint holds it.

The progress is the Trainer's `TrainerState` and the state of its callbacks. huggingface.py
registers it with the Manager, and reads a checkpoint's when the job resumes.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from everstep.train.checkpoints.storage import RETRY_S, Storage

# The Trainer writes this file last, so a checkpoint that has it is complete.
STATE_FILE = "trainer_state.json"
# In that file, the position in the data has this key among the "stateful_callbacks".
POSITION_KEY = "everstep"
# A joiner does not take these fields of the TrainerState over from another group.
LOCAL_STATE_FIELDS = ("is_local_process_zero", "is_world_process_zero")


# ---- what a joiner fetches, besides the model, the optimizer and the sampler


def progress_of(trainer: Any) -> Mapping[str, object]:
    state = {
        name: value for name, value in vars(trainer.state).items() if name not in LOCAL_STATE_FIELDS
    }
    callbacks = [callback.state()["attributes"] for callback in _stateful_callbacks(trainer)]
    return {"state": json.dumps(state), "callbacks": json.dumps(callbacks)}


def load_progress(trainer: Any, state: dict[str, Any]) -> None:
    """Load `state`, which is what `progress_of` has returned in another group."""
    trainer_state_fields = json.loads(state["state"])
    for name, value in trainer_state_fields.items():
        setattr(trainer.state, name, value)
    for callback, attributes in zip(
        _stateful_callbacks(trainer), json.loads(state["callbacks"]), strict=True
    ):
        for name, value in attributes.items():
            setattr(callback, name, value)


def _stateful_callbacks(trainer: Any) -> list[Any]:
    """Return the callbacks whose state all groups must share, such as early stopping."""
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if hasattr(callback, "from_state")]


# ---- what a job resumes from


def newest_checkpoint(folder: str) -> str | None:
    """Return the path of the newest complete checkpoint, or None if there is none.

    This does not use `glob`, which would treat an unreadable folder as empty.
    """
    storage = Storage(Path(folder), retry_s=RETRY_S)
    storage.open()
    numbers = (name.removeprefix("checkpoint-") for name in storage.list())
    for number in sorted(filter(str.isdecimal, numbers), key=int, reverse=True):
        if STATE_FILE in storage.list(f"checkpoint-{number}"):
            return str(Path(folder, f"checkpoint-{number}"))
    return None


def read_step_and_position(checkpoint: str) -> tuple[int, dict[str, Any]]:
    """Return the step of the checkpoint in this folder, and its position in the data."""
    state = json.loads(Path(checkpoint, STATE_FILE).read_text())
    # A checkpoint that was written without Everstep gives only the epoch and the step.
    plain = {"epoch": state["epoch"], "step": state["global_step"]}
    position = state["stateful_callbacks"].get(POSITION_KEY, plain)
    return state["global_step"], position
