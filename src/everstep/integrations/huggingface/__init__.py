"""Protects Hugging Face's Trainer, with one of two calls before `trainer.train()`.

    checkpoint_in_memory(trainer)   in-memory checkpoints; see memory.py
    prepare(trainer)                replica groups; see replica_group.py, and the rest of this folder

Each is imported when it is first used, so that neither brings in the code of the other.
"""

from typing import TYPE_CHECKING

from everstep.lazy_names import lazy_getattr

if TYPE_CHECKING:
    from everstep.integrations.huggingface.memory import checkpoint_in_memory
    from everstep.integrations.huggingface.replica_group import prepare

__all__ = ["checkpoint_in_memory", "prepare"]

__getattr__ = lazy_getattr(__name__, {"checkpoint_in_memory": "memory", "prepare": "replica_group"})
