"""Writes small checkpoints with the agent's own code, without a training script."""

import contextlib
import os
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import msgspec
import xxhash

from everstep.core.memory.parts import CheckpointId, CheckpointKind, Contents, PartId
from everstep.net.memory_file import memory_file
from everstep.storage.directory import Directory
from everstep.storage.names import folder_name
from everstep.storage.node_write import NodeWrite
from everstep.storage.stored_checkpoint import CheckpointRecord


def at(step, generation=2, ranks=1, *, is_final=False):
    kind = CheckpointKind.FINAL if is_final else CheckpointKind.REGULAR
    return CheckpointId(generation, step, "0" * 8, ranks, kind)


def node_write(path, checkpoint, ranks=(0,), replicas=(), data=b"state", **record):
    """Return the task of a node with these ranks. Each of its parts has `data`."""
    parts = [*(PartId(checkpoint, it) for it in (*ranks, *replicas)), PartId(checkpoint, 0, 1)]
    with open(memory_file("test"), "wb") as file:
        file.write(data)
        contents = Contents(len(data), xxhash.xxh3_64_intdigest(data))
        return NodeWrite(
            directory=Directory(str(path), retry_s=0),
            checkpoint=checkpoint,
            record=CheckpointRecord(**{"saved_at": 0, "job": "a"} | record),
            files={part: (os.dup(file.fileno()), contents) for part in parts},
            ranks=ranks,
        )


def run(*writes, queued=list):
    """Run the nodes' tasks at the same time. Return whether each has seen the checkpoint complete."""

    def run_one(write):
        with contextlib.closing(write):
            return write.run(queued, check_claim=lambda: None)

    with ThreadPoolExecutor(len(writes)) as pool:
        return list(pool.map(run_one, writes))


def store(path, checkpoint, **arguments):
    """Write a checkpoint of one rank, and return the name of its folder."""
    assert run(node_write(path, checkpoint, **arguments)) == [True]
    return folder_name(checkpoint)


def write_as_0_8(path, name, data):
    header = {"everstep_memory_format": 1, "name": name, "size": len(data)}
    header["xxh3_64"] = xxhash.xxh3_64_hexdigest(data)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(msgspec.json.encode(header) + b"\n" + data)


def store_as_0_8(path, checkpoint, prefix=""):
    name = folder_name(checkpoint)
    folder = path / f"{prefix}{name}"
    for file in ("rank-0.bin", "shared-0-of-1.bin"):
        write_as_0_8(folder / file, f"{name}/{file}", b"state")
    write_as_0_8(folder / "checkpoint.jsonl", "checkpoint.jsonl", b'{"slices":1,"saved_at":0}\n')
    return folder.name


def resumable(path):
    """Return the steps that a job would try, in order."""
    return [it.id.step for it in Directory(str(path)).listing().resumable]


def steps(path):
    """Return the step of each folder, in any state."""
    return sorted(it.id.step for it in Directory(str(path)).listing().checkpoints)


def printed_command(output, after):
    """Return the arguments of the `everstep` command that follows these words in the output."""
    return shlex.split(re.search(rf"{after}[^`]*`everstep ([^`]*)`", output)[1])
