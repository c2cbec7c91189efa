"""Recognises the exceptions of torch's DataLoader, and keeps them out of the middle of a step.

When a DataLoader's worker dies, torch raises an error from its handler of SIGCHLD, in whatever line
the main thread has reached. That may be within `optimizer.step()`, and the weights are then half
updated, and cannot be saved. That is common: a shutdown sends SIGTERM to these workers too.

The loader also notices a dead worker by itself, when it waits for a batch. So the handler's error
is only printed here, and the script gets the loader's own error when it asks for a batch.

torch has no exception class for either, and no public name for its handler. So both are recognised
by the module that their code belongs to.
"""

import logging
import signal
import threading
import traceback
from collections.abc import Callable
from types import FrameType

from everstep.logs import write_line

_LOADER_PACKAGE = "torch.utils.data."


def is_from_data_loader(error: BaseException) -> bool:
    """Return whether this exception has passed through a DataLoader."""
    frames = traceback.walk_tb(error.__traceback__)
    return any(_is_loaders(frame.f_globals.get("__name__")) for frame, _ in frames)


def _is_loaders(module: object) -> bool:
    return isinstance(module, str) and module.startswith(_LOADER_PACKAGE)


class QuietWorkerDeaths:
    """Wraps torch's handler of SIGCHLD. Only the main thread can; on others this does nothing."""

    def __init__(self) -> None:
        self._torchs_handler: Callable[[int, FrameType | None], object] | None = None

    def install(self) -> None:
        """Wrap the handler if it is there. torch installs it with a process's first worker."""
        if self._torchs_handler is not None:
            return
        handler = signal.getsignal(signal.SIGCHLD)
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and callable(handler) and _is_loaders(getattr(handler, "__module__", "")):
            self._torchs_handler = handler
            signal.signal(signal.SIGCHLD, self._on_signal)

    def remove(self) -> None:
        """Put torch's handler back, unless the script has installed another since."""
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and signal.getsignal(signal.SIGCHLD) == self._on_signal:
            signal.signal(signal.SIGCHLD, self._torchs_handler)
            self._torchs_handler = None

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        assert self._torchs_handler is not None
        try:
            self._torchs_handler(signum, frame)
        except RuntimeError as error:
            write_line(logging.WARNING, str(error))
