"""Protects Hugging Face's Trainer, with one of two calls before `trainer.train()`.

    checkpoint_in_memory(trainer)   in-memory checkpoints; see memory.py
    prepare(trainer)                replica groups; see replica_group.py, and the rest of this folder

Each is imported when it is first used, so that neither brings in the code of the other.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.integrations.huggingface.memory import checkpoint_in_memory
    from everstep.integrations.huggingface.replica_group import prepare

__all__ = ["checkpoint_in_memory", "prepare"]

_MODULES = {
    "checkpoint_in_memory": "everstep.integrations.huggingface.memory",
    "prepare": "everstep.integrations.huggingface.replica_group",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
