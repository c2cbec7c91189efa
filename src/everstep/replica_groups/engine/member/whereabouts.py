"""A note that says where a job's lighthouse is, so that another job can ask whether it lives.

A job leaves the note in its checkpoints' folder (checkpoints/ownership.py).
"""

from collections.abc import Callable

import msgspec

from everstep.link.api import liveness
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget


class _Note(msgspec.Struct, frozen=True):
    history: str
    lighthouse: tuple[str, ...]


class Whereabouts:
    """Makes this job's note, and checks whether the job of another note is still training.

    `target` returns the lighthouse's present addresses, or None if this process has no link.
    """

    def __init__(self, history: str, target: Callable[[], LinkTarget | None]) -> None:
        self._history = history
        self._target = target

    def note(self) -> bytes:
        """Return this job's note, or b"" if the job has no lighthouse to ask."""
        target = self._target()
        return b"" if target is None else msgspec.json.encode(_Note(self._history, target.urls))

    def find_other_job(self, note: bytes) -> str | None:
        """Return the URL of a lighthouse at which the note's job trains. None proves nothing."""
        try:
            other = msgspec.json.decode(note, type=_Note)
        except msgspec.DecodeError, UnicodeDecodeError:
            return None
        own = self._target() or LinkTarget(url="", credentials=Credentials(job_id="", token=None))
        return liveness.where_it_trains(other.history, other.lighthouse, own)
