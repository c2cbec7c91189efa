"""Writes `everstep-final-*`, the checkpoint of a job whose script has not saved its result.

    python -m everstep.replica_groups.checkpoints.final FOLDER [FILE...]

Each FILE holds one rank's final state, which the agent has kept, and `Facts` such as its step and
rank (engine/state/kept_file.py). FOLDER becomes a Checkpointer's directory with one step. It also
has links to that step's files, so torch's tools open it as it is.

A group may be sharded over several nodes, of which none waits for another. Each leaves its ranks'
data and Receipts (lists of what each rank wrote), and the node that finds them all completes the
checkpoint. If the nodes share no disk, the user puts their folders together, and runs this without
files.
"""

import contextlib
import sys
import time
from pathlib import Path
from typing import BinaryIO

import msgspec

from everstep.replica_groups.checkpoints import dcp_format, files
from everstep.replica_groups.checkpoints.files import METADATA, Entry, Intent, Proof, Receipt
from everstep.replica_groups.checkpoints.tree import StateCopy
from everstep.replica_groups.engine.state.kept_file import Facts, KeptFile
from everstep.replica_groups.engine.state.registry import Registry
from everstep.storage.file_system import RETRY_S, Storage

_PLAN = "plan.json"
_WHERE_IT_IS = (
    "the state of step {step} is in {path}. An es.Checkpointer on that directory resumes from it. "
    "To get one file, run: python -m torch.distributed.checkpoint.format_utils dcp_to_torch {path} "
    "{path}.pt"
)
_WHERE_A_PART_IS = (
    "this node's part of the state of step {step} is in {path}. If the other nodes of its group do "
    "not share that directory, copy theirs into it, and run: python -m "
    "everstep.replica_groups.checkpoints.final {path}"
)
_WHERE_OWN_PARTS_ARE = (
    "rank 0's own values of {names} are in {path}, a checkpoint of torch.distributed.checkpoint"
)


class _Plan(msgspec.Struct, frozen=True):
    """What rank 0 leaves for the node that completes the checkpoint."""

    writer: str
    ranks: int
    key_paths: dict[str, dcp_format.KeyPath]


def write(folder: Path, paths: list[str]) -> str:
    """Write this node's part, if it has one. Return where the state is, as text for people."""
    found = ((file, file.facts()) for file in map(KeptFile, paths))
    # Only a group's first `writers` ranks write: rank 0 if all ranks hold the same model, and
    # otherwise all of them.
    kept = [(file, it) for file, it in found if it is not None and it.rank < it.writers]
    if not kept:
        return ""
    facts = kept[0][1]
    writer = files.digest_of(facts.history.encode())
    if len(kept) < facts.writers:
        # The group spans several nodes, which would not agree on a name that contains the time.
        folder = folder.with_name(f"everstep-final-{writer}")
    if facts.is_partial:
        # The file holds only the state that belongs to rank 0 alone.
        folder = folder.with_name(f"{folder.name}-rank0-only")
    storage = Storage(folder, RETRY_S).open()
    for file, its_facts in kept:
        _write_rank(storage, file, its_facts, writer)
    where = complete(folder)
    if facts.is_partial:
        return _WHERE_OWN_PARTS_ARE.format(names=", ".join(map(repr, facts.own_parts)), path=folder)
    return where


def _write_rank(storage: Storage, file: KeptFile, facts: Facts, writer: str) -> None:
    state, tree = file.read(lambda _, local: local)
    copy = StateCopy(state, Registry(), facts.rank, is_last=True, exchange=None)
    copy.note_shards(tree, facts.boxes)
    if facts.rank > 0:
        # An Intent lists rank 0's unsharded tensors, so that other ranks can omit equal ones. This
        # one is empty, so the rank writes its own, under names that include its rank.
        copy.compare_with_rank_0(Intent(files.VERSION, writer, {}), dict(copy.digests()))

    def fill(data: BinaryIO) -> tuple[Entry, ...]:
        parts = dcp_format.PartWriter(data, lambda _: None)
        entries = tuple(Entry(name, shard, parts.add(it)) for name, shard, it in copy.contents())
        parts.finish()
        return entries

    step = files.step_folder("", facts.step)
    name = files.data_name(facts.rank)
    receipt = Receipt(files.VERSION, name, storage.write(f"{step}/{name}", fill))
    if facts.rank == 0:
        plan = _Plan(writer, facts.writers, copy.key_paths)
        storage.put(f"{step}/{_PLAN}", msgspec.json.encode(plan))
    storage.put(f"{step}/{files.receipt_name(writer, facts.rank)}", msgspec.json.encode(receipt))


def complete(folder: Path) -> str:
    """Make a checkpoint of the ranks' parts if all are there. Return text for people."""
    storage = Storage(folder, RETRY_S).open()
    number = files.steps_among(storage.list())[0]
    step = files.step_folder("", number)
    plan, receipts = _parts_in(storage, step)
    if plan is None or len(receipts) < plan.ranks:
        return _WHERE_A_PART_IS.format(step=number, path=folder)
    metadata = dcp_format.metadata_of(receipts, plan.key_paths, plan.writer)
    # A Proof has the digests by which a Checkpointer verifies the files. `is_kept` exempts this
    # step from the deletion of old checkpoints.
    proof = Proof(
        version=files.VERSION,
        job=plan.writer,
        history=plan.writer,
        saved_at=time.time(),
        metadata=files.digest_of(metadata),
        files={it.file: tuple(entry.part for entry in it.entries) for it in receipts},
        is_kept=True,
    )
    storage.put(f"{step}/{files.proof_name(plan.writer)}", msgspec.json.encode(proof))
    storage.put(f"{step}/{METADATA}", metadata)
    # Some file systems have no links.
    with contextlib.suppress(OSError):
        for name in (*proof.files, METADATA):
            (folder / name).symlink_to(Path(step, name))
    return _WHERE_IT_IS.format(
        step=number, path=folder if (folder / METADATA).exists() else folder / step
    )


def _parts_in(storage: Storage, step: str) -> tuple[_Plan | None, list[Receipt]]:
    if (encoded := storage.read(f"{step}/{_PLAN}")) is None:
        return None, []
    plan = msgspec.json.decode(encoded, type=_Plan)
    names = (f"{step}/{files.receipt_name(plan.writer, rank)}" for rank in range(plan.ranks))
    return plan, [files.decode(it, Receipt, name) for name in names if (it := storage.read(name))]


def main() -> None:
    name, *paths = sys.argv[1:]
    folder = Path(name).absolute()
    print(write(folder, paths) if paths else complete(folder))  # noqa: T201


if __name__ == "__main__":
    main()
