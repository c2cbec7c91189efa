"""What the agent says to a worker before anything is imported; config.py reads all else. Imports next to nothing.

Only an interpreter that is not the user's script yet changes its environment; and a restartable function's, whose rank
may be another one in each attempt.
"""

import contextlib
import enum
import os
from collections.abc import Iterator, Mapping


def monitor_paths() -> tuple[str, str] | None:
    """The page that the agent's rank monitor reads, and where it is woken. None: there is no monitor."""
    page, comma, wake = os.environ.get("EVERSTEP_MONITOR", "").partition(",")
    return (page, wake) if comma and page and wake else None


def error_path() -> str:
    """Where this process says what ended it; "": nobody asks."""
    return os.environ.get("TORCHELASTIC_ERROR_FILE", "")


def agent_folder() -> str:
    """Return the folder in which the agent reads its workers' notes, or "" without an agent."""
    return os.environ.get("EVERSTEP_AGENT_FOLDER", "")


def show_once_steps_file() -> str:
    """Return where this worker's steps are counted, if the agent wants tracebacks shown once."""
    is_wanted = os.environ.get("EVERSTEP_SHOW_ONCE") == "1"
    return os.environ.get("EVERSTEP_STEPS_FILE", "") if is_wanted else ""


class Grouping(enum.Enum):
    """How the agent has divided the job's workers, as it says in EVERSTEP_GROUPING."""

    # One world of several workers, which the agent may start again as replica groups.
    WORLD = "world"
    # Replica groups that the agent has made of nodes or processes.
    AUTOMATIC = "automatic"
    # As the options said, or there is no agent.
    GIVEN = ""


def grouping() -> Grouping:
    said = os.environ.get("EVERSTEP_GROUPING", "")
    return next((it for it in Grouping if it.value == said), Grouping.GIVEN)


def local_rank() -> int:
    """Return this worker's place on its node, which is the number of its GPU."""
    said = os.environ.get("LOCAL_RANK", "")
    return int(said) if said.isdecimal() else 0


def has_lighthouse() -> bool:
    """Return whether the environment names a lighthouse."""
    from everstep.settings.spelling import variable  # most workers never ask

    return bool(variable(os.environ, "EVERSTEP_LIGHTHOUSE"))


# What an agent tells its workers, and what says where the nodes of their job meet.
_OF_THE_JOB = (
    *(
        "RANK",
        "LOCAL_RANK",
        "GROUP_RANK",
        "ROLE_RANK",
        "ROLE_NAME",
        "REPLICA_GROUP_ID",
        "NUM_REPLICA_GROUPS",
    ),
    *(
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_WORLD_SIZE",
        "ROLE_WORLD_SIZE",
        "MASTER_ADDR",
        "MASTER_PORT",
    ),
)
_PREFIXES_OF_THE_JOB = ("TORCHELASTIC_", "PET_", "EVERSTEP_")


def without_job(environ: Mapping[str, str]) -> Mapping[str, str]:
    """For a launcher that a worker has started, which is a job of its own: nothing of the worker's. Else the same."""
    if "TORCHELASTIC_RUN_ID" not in environ:
        return environ
    return {
        name: value
        for name, value in environ.items()
        if name not in _OF_THE_JOB and not name.startswith(_PREFIXES_OF_THE_JOB)
    }


def copy_of_environment() -> dict[str, str]:
    return dict(os.environ)


def master_address() -> str:
    return os.environ.get("MASTER_ADDR", "")


def set_rank(rank: int, world_size: int) -> None:
    """As a launcher tells a process its place."""
    os.environ.update(zip(_PLACE, (str(rank), str(world_size)), strict=True))


@contextlib.contextmanager
def restored_rank() -> Iterator[None]:
    """What `set_rank` changes within the block is undone after it."""
    before = {name: os.environ.get(name) for name in _PLACE}
    try:
        yield
    finally:
        for name, value in before.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value


_PLACE = ("RANK", "WORLD_SIZE")
