"""Keeps two running jobs from using the same `es.MemoryCheckpointer(directory=...)`.

Two agents of a job each rewrite a small file, their *claim*, every second. Before a new job uses
the directory, its worker calls `wait_until_free`, which watches whether such files change. That
needs neither equal clocks nor file locks, which some shared file systems apply only within one
node.

The agents are those of rank 0 and of its replica, so a claim remains if one node is lost.
"""

import contextlib
import itertools
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

RENEW_S = 1.0
# A claim that has not changed for this long belongs to a dead agent.
EXPIRES_S = 10.0
POLL_S = 0.2
# An agent that exits waits this long for the storage to delete its claim.
RELEASE_TIMEOUT_S = 5.0
_CLAIM = re.compile(r"\.claim-(?P<job>[0-9a-f]+)-[0-9a-f]+")


class _Renewal(msgspec.Struct, frozen=True):
    """The content of a claim. `count` rises with each rewrite, and `holder` names the agent."""

    count: int
    holder: str
    # Whether the agent is shutting down, and will exit once it has written its checkpoint.
    is_leaving: bool


class DirectoryClaim:
    """One agent's claim, which a thread renews."""

    def __init__(self, directory: Path, job: str, node: str) -> None:
        self._path = directory / f".claim-{job}-{node}"
        self._job = job
        self._thread = threading.Thread(target=self._run, name="everstep-claim", daemon=True)
        self._is_released = threading.Event()
        self.is_leaving = False
        self._was_made = False
        self._is_lost = False

    def start(self) -> None:
        self._thread.start()

    def release(self) -> None:
        self._is_released.set()
        self._thread.join(RELEASE_TIMEOUT_S)

    def check(self) -> None:
        """Raise OSError if another job has deleted this claim as expired, as after a suspension."""
        if self._was_made and not self._is_lost:
            claims = _claims(self._path.parent)
            has_other_job = any(job != self._job for job in claims.values())
            self._is_lost = has_other_job and self._path not in claims
        if self._is_lost:
            raise OSError("another job has taken the directory over")

    def _run(self) -> None:
        holder = f"process {os.getpid()} on {socket.gethostname()}"
        for count in itertools.count():
            # The DirectoryWriter reports storage errors, so they are ignored here.
            with contextlib.suppress(OSError):
                self.check()
                # Overwriting the file in place also works on a full disk. The file is not
                # truncated, so the padding covers what a longer renewal has left.
                with open(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
                    renewal = _Renewal(count, holder, self.is_leaving)
                    file.write(msgspec.json.encode(renewal).ljust(200))
                self._was_made = True
            if self._is_released.wait(RENEW_S):
                break
        with contextlib.suppress(OSError):
            self._path.unlink()


def wait_until_free(directory: Path, job: str, report_wait: Callable[[str], None]) -> str:
    """Return "" once no other job uses the directory, or else the holder of its claim.

    This deletes the claims of dead agents. It also waits for agents that are leaving, even those of
    this job, since they may be writing the newest checkpoint.
    """
    seen: dict[Path, tuple[_Renewal | None, float]] = {}
    # Time is measured as the sum of the sleeps, so that a storage stall does not expire a claim.
    slept_s = 0.0
    while True:
        claims = _claims(directory)
        # Wait for this job's own claim first, so that two jobs that start together see each other.
        must_wait = job not in claims.values() and slept_s < EXPIRES_S
        for path, owner in claims.items():
            renewal = _read(path)
            is_leaving = renewal is not None and renewal.is_leaving
            if owner == job and not is_leaving:
                continue
            must_wait = True
            earlier, changed_at = seen.setdefault(path, (renewal, slept_s))
            if renewal is not None and renewal != earlier:
                if not is_leaving:
                    return renewal.holder
                seen[path] = (renewal, slept_s)
                report_wait(renewal.holder)
            elif slept_s > changed_at + EXPIRES_S:
                path.unlink(missing_ok=True)
        if not must_wait:
            return ""
        time.sleep(POLL_S)
        slept_s += POLL_S


def _claims(directory: Path) -> dict[Path, str]:
    """Return the job of each claim."""
    found = filter(None, map(_CLAIM.fullmatch, os.listdir(directory)))
    return {directory / it[0]: it["job"] for it in found}


def _read(path: Path) -> _Renewal | None:
    """Return None for a claim that is just being written or deleted."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Renewal)
    except (FileNotFoundError, msgspec.DecodeError):
        return None
