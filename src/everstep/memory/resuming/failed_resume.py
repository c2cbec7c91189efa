"""Keeps a restored variable from failing every attempt of a job without a hint.

A worker that fails after a resume leaves hashes with its agent. All ranks get those when the next
attempt begins. So they can tell that an error has recurred, and agree on what to leave out.
"""

import contextlib
import os
import weakref
from collections.abc import Callable

import xxhash

from everstep.core.memory.choice import Choice
from everstep.core.memory.messages import NoteFile
from everstep.errors import EverstepError
from everstep.memory.nodes.agent_client import AgentClient
from everstep.monitor.script_end import SCRIPT_END
from everstep.running_function import at_early_end
from everstep.state.found import messages
from everstep.state.found.places import short_name
from everstep.state.found.record import Path, Record
from everstep.state.found.suspects import Suspects
from everstep.state.inspection.frames import lines_of

_LEFT_OUT = (
    "the last attempt has failed on a missing file, so this one does not restore {}, which described "
    "that file"
)
_RECURRED = (
    "the same error has ended two attempts after their resume, and its line reads these restored "
    'variables: {names}. To let one begin anew in each job, pass ignore=["{first}"]'
)


class FailedResume:
    """Watches one rank's script for an error after its resume."""

    _latest: weakref.ref[FailedResume] | None = None

    def __init__(
        self, agent: AgentClient, choice: Choice, suspects: Suspects, step: Callable[[], int]
    ) -> None:
        """`step` returns the number of complete steps."""
        self._agent = agent
        self._choice = choice
        self._step = step
        self.suspects = suspects

    def left_out(self, record: Record) -> set[Path]:
        """Return the places that the last attempt has blamed for a missing file, and say so."""
        noted = self._choice.noted_files
        paths = {it.path for it in record.entries if _hash(it.path, self._choice.reached) in noted}
        if paths:
            self._agent.warn(_LEFT_OUT.format(messages.listed(sorted(map(short_name, paths)))))
        return paths

    def watch(self) -> None:
        """Call this after the final load."""
        self.suspects.note_restored()
        FailedResume._latest = weakref.ref(self)
        at_early_end(_note_end)

    def note_error(self, error: Exception) -> None:
        lines = lines_of(error)
        signature = _hash(type(error).__name__, lines)
        has_recurred = signature in self._choice.noted_files
        self._agent.tell(NoteFile(signature))
        for path in self._blamed(error, has_recurred=has_recurred):
            # That step identifies this attempt. Any rank may have begun the next one.
            for step in (self._step(), self._step() + 1):
                self._agent.tell(NoteFile(_hash(path, step)))
        if has_recurred and (names := self.suspects.on_lines(lines)):
            self._agent.warn(_RECURRED.format(names=messages.listed(names), first=names[0]))

    def _blamed(self, error: Exception, *, has_recurred: bool) -> list[Path]:
        if not isinstance(error, FileNotFoundError) or not isinstance(
            error.filename, str | os.PathLike
        ):
            return []
        file = os.path.normpath(os.fsdecode(error.filename))
        # If the directory is there, the file is gone. Otherwise a mount may only have been late.
        if os.path.isdir(os.path.dirname(file) or "."):
            return self.suspects.naming_file(file)
        return self.suspects.naming_directory_of(file) if has_recurred else []


def _note_end(error: BaseException | None) -> None:
    latest = FailedResume._latest and FailedResume._latest()
    if latest and isinstance(error, Exception) and not isinstance(error, EverstepError):
        # The agent may be gone, and that must not replace the script's error.
        with contextlib.suppress(OSError):
            latest.note_error(error)


def _hash(*parts: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(parts).encode(errors="replace"))


SCRIPT_END.listeners.append(_note_end)
