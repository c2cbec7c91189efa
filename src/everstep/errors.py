"""Everstep's exceptions, sorted by who must react.

Errors that the operator or the script must handle come first. Errors that the job's processes
handle among themselves follow.

Three exceptions derive from SystemExit. ReplicasDiffer means that the replica groups train
different models, which a restart would not repair. CannotTrain ends a job that gets no further.
GroupDrained ends the script with exit code 0, once its group has left the job on request.

LocalProtocolError (a bug of ours) and RemoteProtocolError (illegal bytes from the other side) are
not EverstepErrors. The two names follow the HTTP library h11.
"""

from everstep.core.types import LocalProtocolError as LocalProtocolError
from everstep.core.types import RefusalCode
from everstep.core.types import RemoteProtocolError as RemoteProtocolError
from everstep.exit_codes import ExitCode

_FIRST_LINE_CHARS_MAX = 200


class EverstepError(Exception):
    """The base of the errors that Everstep raises on purpose.

    If such an error ends a command, the command exits with the error's `exit_code`.
    """

    exit_code = ExitCode.USER_CODE


class ConfigError(EverstepError):
    """An argument, a setting or the script is wrong. The message says how to correct it."""

    exit_code = ExitCode.CONFIGURATION


class StateMismatch(ConfigError):
    """The state received from another replica group has other names, shapes or dtypes than ours.

    None of it was loaded.
    """


class LighthouseRefused(EverstepError):
    """The lighthouse refused this process for good."""

    exit_code = ExitCode.CONFIGURATION

    def __init__(self, code: RefusalCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class LighthouseUnreachable(EverstepError):
    """No lighthouse answered at the address within the connect timeout."""

    exit_code = ExitCode.LIGHTHOUSE_UNREACHABLE


class GroupFailed(EverstepError):
    """Another rank of this replica group ended, so the whole group has failed.

    Its agent starts it again.
    """


class SuspectMachine(EverstepError):
    """This replica group keeps failing where the others do not, so they continue without it.

    Its agent starts it again, as after any failure of a worker.
    """


class NotRestarted(EverstepError):
    """A restartable function failed, and is not called again.

    Either no restart is left, or too few ranks are. Raise it in the function yourself to take this
    rank out.
    """


class RendezvousEnded(EverstepError):
    """A node closed the rendezvous for all nodes.

    `was_spare` is true if this node was never needed, because the round was already full.
    """

    def __init__(self, message: str, was_spare: bool = False) -> None:
        super().__init__(message)
        self.was_spare = was_spare


class RendezvousTimedOut(EverstepError):
    """Too few nodes came in time.

    Every node that waited gets this, and trying again would not help.
    """


class NodeExcluded(EverstepError):
    """A script excluded this node from the job. `everstep nodes admit` lets it in again."""

    exit_code = ExitCode.DRAINED


class NodeEvicted(EverstepError):
    """Nothing raises this. It exists so that programs written for release 0.1.0 can import it.

    A node that was silent for too long gets no exception, but is told that its round is over.
    """


class NodeNeededElsewhere(EverstepError):
    """This node is not needed in its replica group. It should move to `group`, which lacks one."""

    def __init__(self, group: str) -> None:
        super().__init__(f"group {group} lacks a node")
        self.group = group


class StepInterrupted(EverstepError):
    """A collective of this step ended early, and its result must not be used. The job continues."""


class PeerLost(StepInterrupted):
    """A collective failed because of a peer.

    `peer` is that peer's rank in the quorum (the groups that train together), or None if unknown.
    """

    def __init__(self, message: str, peer: int | None = None) -> None:
        super().__init__(message)
        self.peer = peer


class BuildFailed(PeerLost):
    """The replica groups of a new quorum could not connect to each other."""


class OperationsDiffer(StepInterrupted):
    """The replica groups are about to reduce different things.

    All groups raise it together, before anything is sent. The message says what this group was
    about to do.
    """


class RecoveryFailed(EverstepError):
    """This try at getting the job's state, from another replica group or a checkpoint, has failed.

    A fetch straight into the tensors of this process may have overwritten some of them.
    """


class ReplicasDiffer(EverstepError, SystemExit):
    """The groups' weights differ. A group that has just returned ends alone, or else all groups do.

    If it is not caught, the process ends with an exit code that tells its agent not to start it
    again.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = ExitCode.DO_NOT_RESTART


class CannotTrain(EverstepError, SystemExit):
    """The job may skip no further batch, or too many attempts in a row have aborted.

    All groups end, and the last committed step is saved. If this is not caught, the process ends
    with an exit code that tells its agent not to start it again.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = ExitCode.DO_NOT_RESTART


class GroupDrained(SystemExit):
    """This group has left the job.

    Either it was asked to (SIGTERM, `everstep drain`), or the others have finished the job. It is
    raised where the group's next step would begin.

    It is a SystemExit, so the script ends with exit code 0 and its `finally` blocks run, without a
    change to its loop.
    """

    def __init__(self) -> None:
        super().__init__(0)

    def __str__(self) -> str:
        return "this group has left the job: it was asked to, or the others have finished"


def first_line(error: BaseException) -> str:
    """Return the beginning of an error's text, short enough to send to the lighthouse."""
    return sendable_text(str(error))


def sendable_text(text: str) -> str:
    """Return the beginning of a script's text as one line that any message can hold."""
    return text.partition("\n")[0][:_FIRST_LINE_CHARS_MAX].encode(errors="replace").decode()
