"""What a run of `everstep campaign` leaves in its folder, so that it can be checked afterwards.

    steps/NODE-PID.jsonl   each worker's batches, steps and aborted steps, and who was blamed
    events.jsonl           what the campaign did and saw
    status.json            the job's own status after the last failure
    weights/DIGEST         the weights after some steps, and the optimizer's state (snapshots.py)
    undisturbed-NODES/     the same files for an undisturbed run of an exact script (exact.py)

A *digest* is a short hash of a worker's weights. All times are seconds on the monotonic clock,
which the emulated machines share.
"""

import dataclasses
import math
from pathlib import Path

import msgspec


class Batch(msgspec.Struct, tag=True):
    """A worker is about to train on these samples.

    A Step lists its samples too. But suppose a worker dies after its gradients have reached the
    others. Then its batch counts although it writes no Step, and only this record has the samples.
    """

    at: float
    node: str
    pid: int
    # The digest of the weights after this worker's last step, or "" before its first one.
    weights: str
    # All samples that the worker has drawn for this step so far.
    samples: list[int]
    dataset_size: int


class Step(msgspec.Struct, tag=True):
    """A worker's optimizer has made a step."""

    at: float
    node: str
    pid: int
    local_rank: int
    # The digests of the weights before and after the step.
    before: str
    after: str
    loss: float | None = None
    samples: list[int] = []
    # False if the worker has contributed nothing, for example while it catches up.
    counts: bool = True
    # How many workers have contributed gradients, as far as this one knows.
    contributors: int = 0
    # The script's own number of this step, if it is known.
    number: int | None = None
    # Which part of the model the worker holds: its rank if the model is sharded, and else 0.
    part: int = 0
    # The samples that the job has named as skipped since its previous step, as far as this worker
    # knows their indices.
    skipped: list[int] = []
    # True while some samples wait for a group to rejoin.
    has_set_aside: bool = False
    # True if a NaN of the campaign has reached the weights.
    is_ruined: bool = False
    # Only while the job is exact: a sketch of the new weights (exact.py), and their precision.
    sketch: list[float] = []
    epsilon: float = 0.0


class Abort(msgspec.Struct, tag=True):
    """A worker has computed a step, which was then thrown away."""

    at: float
    node: str
    pid: int


class Spoilt(msgspec.Struct, tag=True):
    """The campaign has made a backward pass give NaN."""

    at: float
    # The member id of the worker's group, which changes when the group restarts.
    member: str
    is_bad_gpu: bool
    # The name of the bad sample. It is "" for a bad GPU, and if the script has its own loader.
    sample: str = ""


class Skip(msgspec.Struct, tag=True):
    """The job has skipped the samples with these names. Each worker records that."""

    at: float
    step: int
    samples: list[str]
    why: str


class GroupExcluded(msgspec.Struct, tag="LeftOut"):
    """The job has ended a worker's group, because it takes the group's machine for bad."""

    at: float
    node: str
    member: str


class Failure(msgspec.Struct, tag=True):
    """One failure, from its beginning until all workers trained together again."""

    kind: str
    # The victim. This is "" for a failure of the disk, of a sample or of all nodes.
    node: str
    at: float
    # When all workers trained together again, or when the campaign ended if that came first.
    whole_at: float
    # True if all nodes have failed. No copy of the weights has survived then, so the job is allowed
    # to fall back to a checkpoint.
    is_total: bool = False
    # The job has had time to write a checkpoint to fall back on.
    has_checkpoint: bool = False


class Usage(msgspec.Struct, tag=True):
    """A process's resident memory and open descriptors, measured between failures."""

    node: str
    pid: int
    role: str  # "worker" or "launcher"
    megabytes: float
    descriptors: int


class Intervention(msgspec.Struct, tag="Trouble"):
    """The job did not recover by itself, so the campaign had to intervene."""

    at: float
    what: str


class Logged(msgspec.Struct, tag=True):
    """A line of a node's log that gives a figure. `at` is when the campaign has read it."""

    at: float
    node: str
    line: str


class Shown(msgspec.Struct, tag=True):
    """What `everstep status` has shown, at some time from `asked_at` until `at`."""

    asked_at: float
    at: float
    step: int
    goodput: float | None
    # The goodput is a share of this time.
    wall_s: float
    # By node. A node that runs several groups has their sum.
    restarts: dict[str, int]


WorkerRecord = Batch | Step | Abort | Spoilt | Skip | GroupExcluded
Event = Failure | Usage | Intervention | Logged | Shown


@dataclasses.dataclass
class Records:
    """All records of one run. Each list is in the order of time."""

    batches: list[Batch] = dataclasses.field(default_factory=list)
    steps: list[Step] = dataclasses.field(default_factory=list)
    aborts: list[Abort] = dataclasses.field(default_factory=list)
    spoilt: list[Spoilt] = dataclasses.field(default_factory=list)
    skips: list[Skip] = dataclasses.field(default_factory=list)
    excluded: list[GroupExcluded] = dataclasses.field(default_factory=list)
    failures: list[Failure] = dataclasses.field(default_factory=list)
    usages: list[Usage] = dataclasses.field(default_factory=list)
    interventions: list[Intervention] = dataclasses.field(default_factory=list)
    logged: list[Logged] = dataclasses.field(default_factory=list)
    shown: list[Shown] = dataclasses.field(default_factory=list)


def line_of(record: WorkerRecord | Event) -> bytes:
    return msgspec.json.encode(record) + b"\n"


def parse(text: bytes) -> list[WorkerRecord | Event]:
    """Return the records of all complete lines. A kill may have cut the last one short."""
    decoder = msgspec.json.Decoder(WorkerRecord | Event)
    *lines, _unfinished = text.split(b"\n")
    return [decoder.decode(line) for line in lines]


def read(folder: Path) -> Records:
    files = [*folder.glob("steps/*.jsonl"), *folder.glob("events.jsonl")]
    found = [record for file in files for record in parse(file.read_bytes())]
    # A Usage has no time. The sort is stable, so those records keep the order of their file.
    found.sort(key=lambda record: getattr(record, "at", 0.0))
    steps = [record for record in found if isinstance(record, Step)]
    # Weights that are NaN keep their digest, so later steps cannot be told apart.
    ruined_at = next((step.at for step in steps if step.is_ruined), math.inf)
    return Records(
        batches=[record for record in found if isinstance(record, Batch)],
        steps=[step for step in steps if step.at <= ruined_at],
        aborts=[record for record in found if isinstance(record, Abort)],
        spoilt=[record for record in found if isinstance(record, Spoilt)],
        skips=[record for record in found if isinstance(record, Skip)],
        excluded=[record for record in found if isinstance(record, GroupExcluded)],
        failures=[record for record in found if isinstance(record, Failure)],
        usages=[record for record in found if isinstance(record, Usage)],
        interventions=[record for record in found if isinstance(record, Intervention)],
        logged=[record for record in found if isinstance(record, Logged)],
        shown=[record for record in found if isinstance(record, Shown)],
    )
