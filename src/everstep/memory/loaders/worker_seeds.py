"""Keeps a validation loader with persistent workers from drawing a second seed after a resume.

Such a loader takes one seed from torch's global generator, at its first pass in each process. A
second draw would shift all later random numbers of the training. So a checkpoint names the loaders
that have drawn their seed, and a resume gives each of those a generator of its own.
"""

import weakref
from collections.abc import Collection, Container, Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader

from everstep.memory.loaders.libraries import is_prepared
from everstep.state.inspection.script_variables import find_objects
from everstep.torch_private.stateful_loader import has_begun_a_pass


class WorkerSeeds:
    """Knows the loaders with persistent workers by names that are the same at each start."""

    def __init__(self, copied: Container[object]) -> None:
        """`copied` has the loaders whose workers a reader has started in a copy."""
        self._copied = copied
        self._loaders: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._drawn: set[str] = set()

    def begin(self, drawn: Iterable[str]) -> None:
        """Watch the script's loaders. `drawn` is from the checkpoint that is resumed, if any."""
        self._drawn = set(drawn)
        for name, loader in (dict(self._loaders) | find_objects((DataLoader,))).items():
            self.watch(name, loader)

    def watch(self, name: str, loader: Any) -> None:
        """Watch one more loader. Call this before its first pass."""
        loader = loader.base_dataloader if is_prepared(loader) else loader
        if isinstance(loader, DataLoader) and getattr(loader, "persistent_workers", False):
            self._loaders[name] = loader
            if name in self._drawn and not self._has_drawn(loader):
                loader.generator = torch.default_generator.clone_state()

    def drawn(self, restored: Collection[object]) -> list[str]:
        """Return the names for a checkpoint. The readers of the `restored` repeat their own draws."""
        for name, loader in list(self._loaders.items()):
            if any(loader is it for it in restored):
                del self._loaders[name]
            elif self._has_drawn(loader):
                self._drawn.add(name)
        return sorted(self._drawn)

    def _has_drawn(self, loader: Any) -> bool:
        return has_begun_a_pass(loader) or loader in self._copied
