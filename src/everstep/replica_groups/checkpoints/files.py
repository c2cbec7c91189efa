"""The files of a checkpoint: their names, and the contents of those that are Everstep's own.

    step-20/
        __0_0.distcp                the data of rank 0, in torch's format; a file for each rank
        .metadata                   torch's index; written last, it completes the checkpoint
        everstep-WRITER.json        the Proof: the job's name, and digests (checksums) of the above
        everstep-WRITER.begun.json  the Intent: announces a save; deleted once that is complete
        everstep-WRITER.rank1.json  a Receipt: what rank 1 has written; deleted with the Intent
        everstep-WRITER.replaced-metadata
                                    the index of an earlier save of this step; no code reads it
        everstep-HISTORY.rescue-3   a group applies to save this step in an emergency (election.py)
        everstep-HISTORY.doubted    what that history has saved here may hold wrong weights
        everstep.finished           a job has finished at this step
        rollback.json               the Rollback: an operator has chosen this checkpoint
        left-out.txt                the data that the job has skipped for that Rollback
        damaged.txt                 left by a job that found this checkpoint damaged

Three ids say who has written a checkpoint, from the longest-lived to the shortest:

- The *job's name* stays the same over all starts, since a job that resumes from a checkpoint
  inherits the name in it. By this name a job knows which checkpoints it may delete (pruning.py).
- The history changes whenever the job begins again, at step 0 or from a checkpoint. One history
  at a time owns the folder (ownership.py).
- WRITER stands for the replica group that writes. It changes with the history, and also when that
  group restarts. No writer overwrites another's data: if the step's folder already has data, the
  new writer's files are called `__0_0.WRITER.distcp`.
"""

import re
from collections.abc import Iterable

import msgspec
import xxhash

from everstep.errors import ConfigError

# The format version of the files below. Each stores it under "version", as later formats must too.
VERSION = 1

METADATA = ".metadata"
DAMAGE_NOTE = "damaged.txt"
FINISHED = "everstep.finished"
ROLLBACK = "rollback.json"
SKIPPED_DATA = "left-out.txt"
# Earlier releases write no Proof, so their checkpoints name no job. They count as having this job
# name, and a job that resumes from one inherits it.
EARLIER_RELEASE = "earlier-release"

_STEP = re.compile(r"step-(0|[1-9][0-9]*)")
_PROOF = re.compile(r"everstep-[0-9a-f]+\.json")
_INTENT = re.compile(r"everstep-[0-9a-f]+\.begun\.json")
_APPLICATION = re.compile(r"everstep-([0-9a-f]+)\.rescue-([0-9]{1,9})")
_CHECKPOINT_FILE = re.compile(
    r"(__\d+_\d+(\.[0-9a-f]+)?\.distcp"
    r"|\.metadata"
    r"|everstep-[0-9a-f]+(\.json|\.begun\.json|\.rank\d+\.json|\.replaced-metadata|\.rescue-\d+)"
    r"|everstep-[0-9a-f]+\.doubted"
    r"|everstep\.finished"
    r")(\.tmp)?"
)


class Damaged(Exception):
    """The storage works, but a checkpoint's files are missing or differ from what was written."""


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A run of bytes in a data file: one tensor, one shard of a tensor, or one other value."""

    offset: int
    length: int
    digest: str


class Shard(msgspec.Struct, frozen=True, array_like=True):
    """A rectangular slice, at `offsets` and of `sizes`, of a tensor whose full shape is `shape`."""

    dtype: str
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A Part together with its value's name. `shard` is None if the value is not a tensor."""

    name: str
    shard: Shard | None
    part: Part


class Intent(msgspec.Struct, frozen=True):
    """The file in which rank 0 announces a save, to other writers and to its group's ranks.

    `tensors` has a digest of each of rank 0's tensors that is not sharded. Another rank that holds
    an equal tensor does not write it again. `history` is as in a Proof. Release 0.3.0 wrote none.
    """

    version: int
    job: str
    tensors: dict[str, str]
    history: str = ""
    # By path: the checksums of rank 0's tensors, and the rank that writes each (slices.py). A
    # tensor with a checksum is not among `tensors`.
    checksums: dict[str, bytes] = {}
    writers: dict[str, int] = {}


class Receipt(msgspec.Struct, frozen=True):
    """The file in which a rank tells rank 0 what it has written, or why it could not."""

    version: int
    file: str = ""
    entries: tuple[Entry, ...] = ()
    error: str = ""
    # The paths of the weights in `file` that are not finite (finite.py).
    nonfinite: tuple[str, ...] = ()


class Proof(msgspec.Struct, frozen=True):
    """The digests of a checkpoint.

    A job that resumes from the checkpoint inherits the name `job`. `history` identifies the run
    that saved it (ownership.py). `metadata` is the digest of `.metadata`, and `files` has the parts
    of each data file. `saved_at` is a Unix time, by the writer's clock.
    """

    version: int
    job: str
    history: str
    saved_at: float
    metadata: str
    files: dict[str, tuple[Part, ...]]
    # The paths of the weights that are not finite (finite.py). Release 0.3.0 did not look.
    nonfinite: tuple[str, ...] | None = None
    # The folder had no earlier checkpoint when this one was saved.
    is_first: bool = False
    # The step is a multiple of `keep_every`. So it is kept, even by a script without that argument.
    is_kept: bool = False
    # A digest of the script's path and arguments. Release 0.4.0 wrote none.
    command: str = ""


class Rollback(msgspec.Struct, frozen=True):
    """The record of an `everstep rollback` to a checkpoint.

    `metadata` is the digest of that checkpoint's `.metadata`.
    """

    version: int
    metadata: str
    # Each resume from this very checkpoint skips the data of so many steps. Later checkpoints
    # hold the position after that, so no restart can skip more, or less.
    skip_steps: int = 0


class _Versioned(msgspec.Struct):
    version: int


def decode[FileT: (Intent, Receipt, Proof, Rollback)](
    data: bytes, kind: type[FileT], url: str
) -> FileT:
    """Decode one of the files above. Raises Damaged if it is malformed, ConfigError if too new."""
    try:
        version = msgspec.json.decode(data, type=_Versioned).version
        if version > VERSION:
            raise newer_version(url, f"its format is {version}, but this release reads {VERSION}")
        return msgspec.json.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(f"{url.rpartition('/')[2]} cannot be decoded: {error}") from None


def newer_version(url: str, detail: str) -> ConfigError:
    return ConfigError(
        f"{url} was written by a newer version of Everstep: {detail}. Upgrade Everstep, or use "
        "another directory for checkpoints"
    )


def digest_of(data: bytes | memoryview) -> str:
    return xxhash.xxh3_64_hexdigest(data)


# ---- names


def step_folder(subfolder: str, step: int) -> str:
    """Name the folder of a step, within `subfolder` unless that is ""."""
    return f"{steps_prefix(subfolder)}{step}"


def steps_prefix(subfolder: str) -> str:
    """Return what the names of all steps' folders within `subfolder` begin with."""
    return f"{subfolder}/step-" if subfolder else "step-"


def steps_among(names: Iterable[str]) -> list[int]:
    """Return the steps that have a folder, the newest first."""
    matches = filter(None, map(_STEP.fullmatch, names))
    return sorted((int(match[1]) for match in matches), reverse=True)


def data_name(rank: int, writer: str = "") -> str:
    return f"__{rank}_0.{writer}.distcp" if writer else f"__{rank}_0.distcp"


def proof_name(writer: str) -> str:
    return f"everstep-{writer}.json"


def intent_name(writer: str) -> str:
    return f"everstep-{writer}.begun.json"


def receipt_name(writer: str, rank: int) -> str:
    return f"everstep-{writer}.rank{rank}.json"


def replaced_metadata_name(writer: str) -> str:
    """Name the backup that a writer makes of an existing `.metadata` before it replaces it."""
    return f"everstep-{writer}.replaced-metadata"


def bad_mark_name(history: str) -> str:
    return f"everstep-{history}.doubted"


def application_name(history: str, position: int) -> str:
    return f"everstep-{history}.rescue-{position}"


def applications_among(names: Iterable[str], history: str) -> dict[str, int]:
    """Return the position that each application of this history names, by the file's name."""
    matches = filter(None, map(_APPLICATION.fullmatch, names))
    return {match[0]: int(match[2]) for match in matches if match[1] == history}


def proofs_among(names: Iterable[str]) -> list[str]:
    return sorted(filter(_PROOF.fullmatch, names))


def intents_among(names: Iterable[str]) -> list[str]:
    return sorted(filter(_INTENT.fullmatch, names))


def is_checkpoint_file(name: str) -> bool:
    """Return whether a Checkpointer writes files of this name. Users may have added others."""
    return _CHECKPOINT_FILE.fullmatch(name) is not None
