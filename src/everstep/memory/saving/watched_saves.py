"""Notices that the script writes a checkpoint of its own, with `torch.save` or `dcp.save`.

A resume from before that step would write the file again, and a second failure could then truncate
a file that was complete. So an in-memory save is due after each.

The hook (torch_private/save_hooks.py) gets only the storages. So only the frame of `torch.save`
shows whether it writes to a file.
"""

import contextlib
import io
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

import torch

from everstep.torch_private.save_hooks import on_storage_saved

# A checkpoint has at least this share of the trained parameters' bytes, as one in half precision
# does. The script may write something smaller at every step, which must not cost a save each time.
SHARE_MIN = 0.25


class WatchedSaves:
    """Calls `on_checkpoint` on the thread that writes, at least once for each checkpoint."""

    def __init__(self, trained: Iterable[torch.Tensor], on_checkpoint: Callable[[], None]) -> None:
        self._bytes_min = SHARE_MIN * sum(it.nbytes for it in trained)
        self._on_checkpoint = on_checkpoint
        self._pid = os.getpid()
        # This is how much the script has written within the current step.
        self._bytes = 0

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        remove_hook = on_storage_saved(self._note_storage)
        try:
            yield
        finally:
            remove_hook()

    def end_step(self) -> None:
        self._bytes = 0

    def _note_storage(self, storage: Any) -> None:
        save = _frame_of_save()
        # A loader's workers inherit the watch.
        if save is None or os.getpid() != self._pid:
            return
        # Pickle, as in `all_gather_object`, saves each tensor into a buffer.
        if isinstance(save.f_locals.get("f"), io.BytesIO):
            return
        self._bytes += storage.nbytes()
        # With `dcp.save`, each rank writes only its share of what all ranks have.
        is_share = _module_of(save.f_back).startswith("torch.distributed.checkpoint")
        if is_share or self._bytes >= self._bytes_min:
            self._on_checkpoint()


def _frame_of_save() -> FrameType | None:
    frame: FrameType | None = sys._getframe()
    while frame and (_module_of(frame), frame.f_code.co_name) != ("torch.serialization", "save"):
        frame = frame.f_back
    return frame


def _module_of(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__")) if frame else ""
