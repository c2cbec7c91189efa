"""What can go wrong, sorted by who must react: the operator or the script, then the job's other processes.

ReplicasDiffer is a SystemExit as well: the replica groups train different models, and to start again would not mend it.
GroupDrained (a SystemExit, code 0) unwinds the script of a group that was asked to leave and has left.
LocalProtocolError (our bug) and RemoteProtocolError (illegal bytes from the other side) stand apart, as in h11.
"""

from everstep.core.types import LocalProtocolError as LocalProtocolError
from everstep.core.types import RefusalCode
from everstep.core.types import RemoteProtocolError as RemoteProtocolError
from everstep.exit_codes import ExitCode


class EverstepError(Exception):
    """Everything that Everstep raises on purpose. `exit_code`: of a command that it ends."""

    exit_code = ExitCode.USER_CODE


class ConfigError(EverstepError):
    """An argument, a setting or the script is wrong. The message says what, and how to correct it."""

    exit_code = ExitCode.CONFIGURATION


class StateMismatch(ConfigError):
    """A peer's live state has other names, shapes or dtypes than this member's. Nothing was applied."""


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
    """Another rank of this replica group ended, so the whole group has failed. Its agent starts it again."""


class NotRestarted(EverstepError):
    """A restartable function failed and is not called again: no restart is left, or too few ranks are.

    Raise it in the function yourself to take this rank out.
    """


class RendezvousEnded(EverstepError):
    """A node closed the rendezvous for all. `was_spare`: this node waited beside a full round and was not needed."""

    def __init__(self, message: str, was_spare: bool = False) -> None:
        super().__init__(message)
        self.was_spare = was_spare


class RendezvousTimedOut(EverstepError):
    """Too few nodes came in time. Every node that waited gets this, and trying again would not help."""


class NodeExcluded(EverstepError):
    """A script excluded this node from the job. `everstep nodes admit` lets it in again."""

    exit_code = ExitCode.DRAINED


class NodeEvicted(EverstepError):
    """Nothing raises this since release 0.2.0: a node that was silent hears that its round is over."""


class NodeNeededElsewhere(EverstepError):
    """This node waits in vain, and replica group `group` lacks a node."""

    def __init__(self, group: str) -> None:
        super().__init__(f"group {group} lacks a node")
        self.group = group


class StepInterrupted(EverstepError):
    """A collective of this step ended early, and its result must not be used. The job goes on."""


class PeerLost(StepInterrupted):
    """A collective failed because of a peer. `peer` is its rank in the quorum, if the error names it."""

    def __init__(self, message: str, peer: int | None = None) -> None:
        super().__init__(message)
        self.peer = peer


class OperationsDiffer(StepInterrupted):
    """Raised by all members together, before anything is sent. The message says what this one is about to do."""


class RecoveryFailed(EverstepError):
    """Live state could not be fetched this time. Nothing was applied."""


class ReplicasDiffer(EverstepError, SystemExit):
    """The replica groups' weights differ, and no majority agrees. All groups end.

    If it is not caught, the process ends with an exit code that tells its agent not to start it again.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = ExitCode.DO_NOT_RESTART


class GroupDrained(SystemExit):
    """This group has left the job, as it was asked to (SIGTERM, `everstep drain`), or the others have finished the job.

    Raised where the group's next step would begin.

    A SystemExit, so that the script ends with exit code 0 and its `finally` blocks run, without a change to its loop.
    """

    def __init__(self) -> None:
        super().__init__(0)

    def __str__(self) -> str:
        return "this group has left the job: it was asked to, or the others have finished"
