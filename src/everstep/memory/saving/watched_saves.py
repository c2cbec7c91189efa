"""Notices that the script writes a checkpoint of its own, with `torch.save` or `dcp.save`.

A resume from before that step would write the file again, and a second failure could then truncate
a file that was complete. So an in-memory save is due after each.

`torch.save` asks the taggers of `torch.serialization.register_package` for the device of each
storage. It passes them nothing else, so only its frame shows whether it writes to a file.
"""

import contextlib
import functools
import io
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

import torch

# A checkpoint has at least this share of the trained parameters' bytes, as one in half precision
# does. The script may write something smaller at every step, which must not cost a save each time.
SHARE_MIN = 0.25
# torch asks the tagger with the lowest number first, and its own begin at 10. No two may be equal.
_PRIORITY = -7919

_watches: list["WatchedSaves"] = []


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
        _register_tagger()
        _watches.append(self)
        try:
            yield
        finally:
            _watches.remove(self)

    def end_step(self) -> None:
        self._bytes = 0

    def note_storage(self, size: int, save: FrameType) -> None:
        """Note a storage that this call of `torch.save` writes."""
        # A loader's workers inherit the watch.
        if os.getpid() != self._pid:
            return
        # Pickle, as in `all_gather_object`, saves each tensor into a buffer.
        if isinstance(save.f_locals.get("f"), io.BytesIO):
            return
        self._bytes += size
        # With `dcp.save`, each rank writes only its share of what all ranks have.
        is_share = _module_of(save.f_back).startswith("torch.distributed.checkpoint")
        if is_share or self._bytes >= self._bytes_min:
            self._on_checkpoint()


@functools.cache
def _register_tagger() -> None:
    torch.serialization.register_package(_PRIORITY, _tag, lambda *_: None)


def _tag(storage: Any) -> None:
    """Note the storage. Returning None leaves its tag to torch's own taggers."""
    frame: FrameType | None = sys._getframe()
    while frame and (_module_of(frame), frame.f_code.co_name) != ("torch.serialization", "save"):
        frame = frame.f_back
    if frame is not None:
        for watch in _watches:
            watch.note_storage(storage.nbytes(), frame)


def _module_of(frame: FrameType | None) -> str:
    return str(frame.f_globals.get("__name__")) if frame else ""
