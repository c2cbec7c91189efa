"""The messages about in-memory checkpoints between a worker and its agent.

A running agent may start workers of a later release, so give each new field a default.
"""

import enum

import msgspec


class CheckpointId(msgspec.Struct, frozen=True, order=True, array_like=True):
    """Identifies a checkpoint. Of two ids, the greater is the newer."""

    # This grows each time that the ranks enter a training loop.
    generation: int = 0
    step: int = 0
    # This tells apart equal generations of two sets of nodes that knew nothing of each other.
    nonce: str = ""
    world_size: int = 0


class Part(msgspec.Struct, frozen=True, order=True, array_like=True):
    """Names one file of a checkpoint."""

    checkpoint: CheckpointId
    # With 0 slices, the file has the state that only rank `index` has. Otherwise the shared state
    # is divided into that many slices, and the file has slice `index`.
    index: int
    slices: int = 0


class Contents(msgspec.Struct, frozen=True, array_like=True):
    """How many bytes of a file are in use, and their checksum."""

    size: int
    checksum: int


class FailureKind(enum.IntEnum):
    """How a worker has failed. A greater kind on one rank may cause the lesser ones on others."""

    NONE = 0
    # A collective has failed or timed out.
    COMMUNICATION = 1
    RAISED = 2
    KILLED = 3


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """What an agent knows of the latest generation in which it took part."""

    generation: int = 0
    nodes: int = 0
    # These are set only if a worker has failed after a resume, and before a newer checkpoint.
    failure: FailureKind = FailureKind.NONE
    cause: str = ""


class Holdings(msgspec.Struct, frozen=True, kw_only=True):
    """What one agent has for the checkpointer of one name."""

    parts: frozenset[Part] = frozenset()
    total_bytes: int = 0
    # Checkpoints before this one were replaced or dropped, although another node may have them.
    oldest_valid: CheckpointId = CheckpointId()
    attempt: Attempt = Attempt()
    # The node's latest workers have completed this many steps.
    reached: int = 0


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """How a generation begins. All ranks compute the same."""

    generation: int
    nodes: int
    checkpoint: CheckpointId | None = None
    # Why there is no checkpoint to resume from. It is empty at the job's first start.
    reason: str = ""
    # The checkpoints of the script's other training stages are dropped too.
    drops_all: bool = False
    # The previous attempt has completed this many steps.
    reached: int = 0
    # A failed collective after this resume uses up no restart, since an exception on another node
    # may have caused it.
    excuses_communication: bool = True


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker needs to know of its node."""

    id: str
    # Other nodes reach this one at this address.
    host: str
    token: bytes
    is_restart: bool


class GetNode(msgspec.Struct, frozen=True, tag=True):
    """The answer is a Node."""


class GetHoldings(msgspec.Struct, frozen=True, tag=True):
    """The answer is the Holdings."""


class Begin(msgspec.Struct, frozen=True, tag=True):
    """A generation begins, and needs only these parts.

    The worker attaches a file, into which it will write the number of each completed step.
    """

    choice: Choice
    parts: frozenset[Part]


class Keep(msgspec.Struct, frozen=True, tag=True):
    """Keep the attached file. It is complete, and does not change while the agent has it."""

    part: Part
    contents: Contents


class Open(msgspec.Struct, frozen=True, tag=True):
    """The answer is the part's Contents with its file attached, or None."""

    part: Part


class Commit(msgspec.Struct, frozen=True, tag=True):
    """This checkpoint is complete on all ranks and replicated, so drop the older ones."""

    checkpoint: CheckpointId
    age_s: float = 0.0


class Abort(msgspec.Struct, frozen=True, tag=True):
    """This checkpoint could not be completed, so drop its parts."""

    checkpoint: CheckpointId


class Drop(msgspec.Struct, frozen=True, tag=True):
    """Drop the checkpoints before this one, although none replaces them."""

    before: CheckpointId


class PutStepRecord(msgspec.Struct, frozen=True, tag=True):
    """Keep what a rank has noted of the step that follows a checkpoint."""

    part: Part
    record: bytes


class GetStepRecord(msgspec.Struct, frozen=True, tag=True):
    """The answer is that record, or no bytes."""

    part: Part


class Log(msgspec.Struct, frozen=True, tag=True):
    """Log this line once, however many workers send it. A warning also goes to the status."""

    text: str
    is_warning: bool = False


Query = GetNode | GetHoldings | Open | GetStepRecord
Update = Begin | Keep | Commit | Abort | Drop | PutStepRecord | Log


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A message from the checkpointer of this name."""

    name: str
    message: Query | Update
