"""The progress of Hugging Face's Trainer, as a joining group gets it.

The progress is the Trainer's `TrainerState` and the state of its callbacks. huggingface.py
registers it with the Manager, beside the model, the optimizer and the sampler.
"""

import json
from collections.abc import Mapping
from typing import Any

# A joiner does not take these fields of the TrainerState over from another group.
LOCAL_STATE_FIELDS = ("is_local_process_zero", "is_world_process_zero")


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
