"""Tells the sampler where the training thread is, from that thread's frames."""

import sys
import threading
import traceback
from types import FrameType

from everstep.core.hangs.stacks import OURS, frames_wait, is_library, is_standard_library
from everstep.core.stragglers.messages import TEXT_CHARS_MAX, Cause, Place

_LOADER_FOLDERS = ("/torch/utils/data/", "/torchdata/")


class SampledThread:
    """The thread that creates this object. Any thread may call `own_place`."""

    def __init__(self) -> None:
        self._ident = threading.get_ident()
        # The script's lines within which the optimizer steps, such as `trainer.train()`.
        self._callers_of_step: set[tuple[str, int]] = set()

    def note_callers_of_step(self) -> None:
        """Call this on the training thread, within an optimizer step."""
        self._callers_of_step = {(it.f_code.co_filename, it.f_lineno) for it in self._frames()}

    def own_place(self) -> Place | None:
        """Return where the thread is, or None if it may be waiting for other ranks."""
        frames = self._frames()
        files = [it.f_code.co_filename for it in frames]
        if not frames or frames_wait((it.f_code.co_filename, it.f_code.co_name) for it in frames):
            return None
        # Everstep's own code may wait for other ranks too, as in the checks of a checkpointer.
        if next((it for it in files if not is_standard_library(it)), "").startswith(f"{OURS}/"):
            return None
        all_files = "\n".join(files)
        is_loading = any(folder in all_files for folder in _LOADER_FOLDERS)
        # A file's name need not be valid Unicode.
        line = self._useful_line(frames).encode(errors="replace").decode()
        return Place(Cause.LOADER if is_loading else Cause.LINE, line[-TEXT_CHARS_MAX:])

    def _useful_line(self, frames: list[FrameType]) -> str:
        """Return the script's innermost line or, if that only runs a trainer, the trainer's."""
        in_package = None
        for frame in frames:
            file = frame.f_code.co_filename
            if not is_library(file):
                runs_trainer = (file, frame.f_lineno) in self._callers_of_step
                if runs_trainer and in_package is not None:
                    break
                return f"{file.rpartition('/')[2]}:{frame.f_lineno}"
            is_below_trainer = is_standard_library(file) or "/torch/" in file or OURS in file
            if in_package is None and not is_below_trainer:
                in_package = frame
        frame = in_package or frames[0]
        path = frame.f_code.co_filename.rpartition("-packages/")[2]
        return f"{path}:{frame.f_lineno} in {frame.f_code.co_name}"

    def _frames(self) -> list[FrameType]:
        """Return the thread's frames, the innermost first."""
        frame = sys._current_frames().get(self._ident)
        return [] if frame is None else [it for it, _ in traceback.walk_stack(frame)]
