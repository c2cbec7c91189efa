"""Notes that workers leave in their agent's folder: `everstep run` acts on them, or prints them.

They are files, so that they arrive also from a script that a shell has started, and outlive the
worker. This module imports next to nothing, since every worker needs it.
"""

import contextlib
import os
import zlib

from everstep.worker_environment import agent_folder

_WANTS_GROUPS = "wants-groups"
_LAST_LINE = "last-line"
_SHOWN = "shown-"


# ---- in a worker


def ask_for_groups() -> bool:
    """Ask the agent to start the workers again as replica groups. Return whether it was asked."""
    return _write(_WANTS_GROUPS, "")


def leave_last_line(text: str) -> bool:
    """Have the agent print this when all workers have ended. Return whether it was asked."""
    return _write(_LAST_LINE, text)


def is_first_to_show(what: str) -> bool:
    """Return whether no worker of this agent has shown `what` before. In doubt it is the first."""
    folder = agent_folder()
    if not folder:
        return True
    name = f"{_SHOWN}{zlib.crc32(what.encode(errors='replace')):08x}"
    try:
        os.close(os.open(os.path.join(folder, name), os.O_CREAT | os.O_EXCL))
    except OSError as error:
        return not isinstance(error, FileExistsError)
    return True


def _write(name: str, text: str) -> bool:
    folder = agent_folder()
    if not folder:
        return False
    try:
        with open(os.path.join(folder, name), "w", encoding="utf-8") as file:
            file.write(text)
    except OSError:
        return False
    return True


# ---- in the agent


def wants_groups(folder: os.PathLike[str]) -> bool:
    """Return whether a worker has asked to be started again in a replica group."""
    return os.path.exists(os.path.join(folder, _WANTS_GROUPS))


def last_line(folder: os.PathLike[str]) -> str:
    """Return what a worker wants people to read at the end of the job, or ""."""
    with contextlib.suppress(FileNotFoundError):
        with open(os.path.join(folder, _LAST_LINE), encoding="utf-8") as file:
            return file.read()
    return ""
