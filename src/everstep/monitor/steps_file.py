"""The file in which a worker tells its agent how far it has trained.

The agent (`everstep run`) reads the file while the worker runs, and after it has ended. If the
worker's replica group makes progress, the agent refills that group's restart budget
(core/restarts/restart_policy.py).

A second file beside it has the ScriptNote, which says where the script is, for example past its
training loop. That changes less often.
"""

import contextlib
import logging
import os
import struct
import weakref
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from everstep.core.restarts.script_note import ScriptNote

log = logging.getLogger("everstep")

# The file holds `steps`, `reached` and `is_done` of a Progress, in this format. `has_departed` is
# true if one more byte follows them.
_FIELDS = struct.Struct("<QQ?")
# `is_done` is the last byte of the three fields.
_DONE_OFFSET = _FIELDS.size - 1
_DEPARTED_OFFSET = _FIELDS.size

# Each running Manager has a StepsFile in here, with or without an agent.
_in_use: weakref.WeakSet[StepsFile] = weakref.WeakSet()


class Progress(NamedTuple):
    """How far one worker has trained."""

    # The number of steps that this process has committed.
    steps: int
    # The job's step number at this process's last commit.
    reached: int
    # The script's Manager has ended without an error, and the group had not been asked to leave.
    is_done: bool
    # The group was asked to leave the job (drained), or had left it before the script was done. So
    # the end of this worker does not mean that the training is done.
    has_departed: bool


def read_progress(path: Path) -> Progress | None:
    """Return what a worker has written so far, or None without a Manager or a readable file."""
    try:
        data = path.read_bytes()
        steps, reached, is_done = _FIELDS.unpack_from(data)
    except OSError, struct.error:
        return None
    return Progress(steps, reached, is_done, has_departed=len(data) > _FIELDS.size)


def read_note(path: Path) -> ScriptNote:
    """Return the note beside this steps file, or an empty one if the worker has written none."""
    try:
        return msgspec.json.decode(Path(f"{path}.note").read_bytes(), type=ScriptNote)
    except OSError, msgspec.DecodeError:
        return ScriptNote()


def is_manager_running() -> bool:
    """Return whether this process has an es.Manager that has started, and has not ended."""
    return bool(_in_use)


class StepsFile:
    """Writes the file in the worker. A write costs a microsecond. After an error, writing stops."""

    def __init__(self, path: str) -> None:
        """`path` is "" for a worker without an agent. Then nothing is written."""
        self._steps = 0
        self._path = path
        self._fd = -1

    def open(self) -> None:
        _in_use.add(self)
        if self._path and self._fd < 0:
            try:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
                # The agent creates an empty file. Filling it with zeros tells the agent that the
                # script has a Manager, even if it never commits a step.
                os.ftruncate(self._fd, _FIELDS.size)
            except OSError as error:
                log.warning("the agent cannot see this process's progress: %s", error)

    def count(self, step: int) -> None:
        """Record that this process has committed one more step. `step` is the job's step number."""
        self._steps += 1
        self._write(_FIELDS.pack(self._steps, step, False), offset=0)

    def disown_steps(self, step: int) -> None:
        """Let this attempt count as one without progress, since its machine is suspect.

        Otherwise the steps in which it was only catching up would refill its restart budget each
        time. `step` is the job's step number.
        """
        self._steps = 0
        self._write(_FIELDS.pack(0, step, False), offset=0)

    def finish(self) -> None:
        """Note that the training is done: the script's Manager has ended without an error."""
        self._write(b"\1", _DONE_OFFSET)

    def depart(self) -> None:
        """Note that the script ends early, because its group was asked to leave or has left."""
        self._write(b"\1", _DEPARTED_OFFSET)

    def note(self, **fields: Any) -> None:
        """Change these fields of the ScriptNote. This also works after `close`."""
        if not self._path:
            return
        note = msgspec.structs.replace(read_note(Path(self._path)), **fields)
        new_path = f"{self._path}.new"
        with contextlib.suppress(OSError):
            Path(new_path).write_bytes(msgspec.json.encode(note))
            os.replace(new_path, f"{self._path}.note")

    def _write(self, data: bytes, offset: int) -> None:
        if self._fd >= 0:
            try:
                os.pwrite(self._fd, data, offset)
            except OSError:
                self.close()

    def close(self) -> None:
        _in_use.discard(self)
        if self._fd >= 0:
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = -1
