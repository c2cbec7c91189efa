"""The errors that a MemoryCheckpointer raises in a worker, and their reports to the agent."""

import contextlib
import traceback
from collections.abc import Iterator

from everstep.core.error_kinds import is_outage
from everstep.core.memory import messages
from everstep.core.memory.history import FailureKind, kind_of_exception
from everstep.core.url_logins import without_login
from everstep.errors import ConfigError, PeerLost, RecoveryFailed, TrainingFinished, first_line
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.options import Options
from everstep.storage.directory import Directory
from everstep.storage.file_system import RETRY_S, StorageFailed

_CANNOT_LOAD = (
    "its checkpoint does not fit this script: {}. Nothing was overwritten. Undo the change to the "
    "script, or pass another directory. es.MemoryCheckpointer.read() returns the stored objects"
)


class HookFailed(ConfigError):
    """A hook of the script has a bug. That says nothing about the checkpoint, which must stay."""


@contextlib.contextmanager
def failing_with_peers() -> Iterator[None]:
    """Raise an OSError within the block, such as a lost connection to a rank, as PeerLost."""
    try:
        yield
    except OSError as error:
        raise PeerLost(f"another rank failed while the training began ({error})") from error


@contextlib.contextmanager
def using_directory(path: str, retry_s: float = RETRY_S) -> Iterator[Directory]:
    """Raise a failure of the storage within the block as RecoveryFailed, which allows a restart."""
    try:
        yield Directory(path, retry_s)
    except StorageFailed as error:
        raise RecoveryFailed(str(error)) from error


def directory_error(
    agent: AgentClient, options: Options, why: str, *, cause: str = ""
) -> ConfigError:
    """Tell the agent not to restart the job, and return the error for the caller to raise.

    A running job that was rolled back restarts nevertheless, and reports `cause` or else `why`.
    """
    agent.tell(messages.ConfigErrorRaised(why_unusable=cause or why))
    if not options.directory:
        return ConfigError(f"cannot use the in-memory checkpoint: {why}")
    return ConfigError(f"cannot use the directory {options.directory}: {why}")


def mismatch_error(agent: AgentClient, options: Options, why: str) -> Exception:
    """Return what to raise if the checkpoint does not fit the script.

    With a directory, that ends the job. Otherwise the script restarts, and resumes by itself.
    """
    if options.directory:
        return directory_error(agent, options, _CANNOT_LOAD.format(why), cause=why)
    return own_resume_error(agent, why)


def resume_error(agent: AgentClient, options: Options, why: str) -> Exception:
    """Do as `mismatch_error`, if the script need not have changed. `why` has its own remedy."""
    if options.directory:
        text = f"{why}{'' if why.endswith('?') else '.'} Nothing was overwritten"
        return directory_error(agent, options, text, cause=why)
    return own_resume_error(agent, why)


def own_resume_error(
    agent: AgentClient, why: str, *, may_start_over: bool = True
) -> RecoveryFailed:
    """Return what to raise so that the workers restart, and leave the resume to the script."""
    agent.tell(messages.TryOwnResume(why, may_start_over))
    return RecoveryFailed(why)


def report_failed_attempt(agent: AgentClient, rank: int, error: BaseException) -> None:
    cause = f"rank {rank}: {type(error).__name__}: {first_line(error)}"
    text = "".join(traceback.format_exception(error))
    # Anything but an Exception has interrupted the function, since it hung or another rank failed.
    kind = kind_of_exception(text) if isinstance(error, Exception) else FailureKind.COMMUNICATION
    agent.tell(messages.EndAttempt(rank, kind, cause, type(error).__name__, is_outage(text)))


def finished_error(agent: AgentClient, options: Options, why: str) -> TrainingFinished:
    """Tell the agent to end the job with this message alone, and return the error to raise."""
    text = without_login(f"cannot use the directory {options.directory}: {why}")
    agent.tell(messages.ConfigErrorRaised(plain_message=text, why_unusable=why))
    return TrainingFinished(text)
