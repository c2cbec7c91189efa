"""Times an agent's write of a checkpoint to its directory, in turns with a plain write and fsync.

It also samples the memory of the writing process that is not the checkpoint itself.

    python bench/memory/directory.py [--mib 1024] [--rounds 7] [--folder PATH] [--json]
"""

import argparse
import json
import os
import re
import statistics
import tempfile
import time
from pathlib import Path

from everstep.core.memory.messages import UseDirectory
from everstep.core.memory.parts import CheckpointId, PartId
from everstep.memory.nodes.buffers import Buffer
from everstep.storage.directory_writer import DirectoryWriter
from everstep.storage.node_write import NodeWrite
from everstep.storage.stored_checkpoint import CheckpointRecord

CHECKPOINT = CheckpointId(1, 1, "0" * 8, 1)


def private_mib():
    return int(re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def filled_buffers(mib):
    buffers = {PartId(CHECKPOINT, 0, slices): Buffer() for slices in (0, 1)}
    for buffer in buffers.values():
        buffer.resize(mib << 19)
        buffer.data[:] = os.urandom(1 << 19) * mib
    return buffers


def plain(folder, buffers):
    began_at = time.monotonic()
    with open(Path(folder, "plain"), "wb") as file:
        for buffer in buffers.values():
            file.write(buffer.data)
        file.flush()
        os.fsync(file.fileno())
    return time.monotonic() - began_at, 0.0


def everstep(folder, buffers):
    writer = DirectoryWriter(
        UseDirectory(path=folder, job="0", every_s=1, holds_claim=False), "0", id
    )
    write = NodeWrite(
        directory=writer.directory,
        checkpoint=CHECKPOINT,
        record=CheckpointRecord(saved_at=0),
        # The workers have computed the checksums for the checkpoint in memory.
        files={part: (os.dup(it.descriptor), it.contents()) for part, it in buffers.items()},
        ranks=[0],
    )
    samples = [private_mib()]
    began_at = time.monotonic()
    writer.add(write)
    while writer.is_advancing():
        samples.append(private_mib())
        time.sleep(0.005)
    assert CHECKPOINT in writer.published
    return time.monotonic() - began_at, max(samples) - samples[0]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--folder", help="a folder on the storage to measure")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    buffers = filled_buffers(args.mib)

    runs = {plain: [], everstep: []}
    for number in range(args.rounds):
        for function in (plain, everstep) if number % 2 else (everstep, plain):
            with tempfile.TemporaryDirectory(dir=args.folder) as folder:
                runs[function].append(function(folder, buffers))
    ratios = [ours[0] / theirs[0] for theirs, ours in zip(*runs.values(), strict=True)]
    result = {
        "ratio": statistics.median(ratios),
        "lowest_ratio": min(ratios),
        "highest_ratio": max(ratios),
        "mib_per_s": args.mib / statistics.median(seconds for seconds, _ in runs[everstep]),
        "extra_mib": max(mib for _, mib in runs[everstep]),
    }
    print(
        json.dumps(result) if args.json else "\n".join(f"{k}: {v:.2f}" for k, v in result.items())
    )


if __name__ == "__main__":
    main()
