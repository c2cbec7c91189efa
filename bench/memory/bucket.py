"""Times a checkpoint's write to S3 and its read, in turns with s3fs's `put_file` and `get_file`.

It also samples the agent's memory that is not the checkpoint itself. Without --url it starts the
tests' S3 server on loopback.

    python bench/memory/bucket.py [--mib 1024] [--rounds 3] [--url s3://bucket/folder] [--json]
"""

import argparse
import contextlib
import json
import os
import secrets
import statistics
import sys
import tempfile
import time
from pathlib import Path

import fsspec
from directory import CHECKPOINT, everstep, filled_buffers

from everstep.memory.nodes.buffers import Buffer
from everstep.storage.directory import find_checkpoint

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.support import s3_server


def timed(function, *arguments):
    began_at = time.monotonic()
    function(*arguments)
    return time.monotonic() - began_at


def read(url):
    """Read and verify all parts into new files in memory, as a resume does."""
    directory, checkpoint = find_checkpoint(url)
    assert checkpoint.id == CHECKPOINT
    for part in checkpoint.parts():
        file = directory.open_part(checkpoint, part)
        with contextlib.closing(Buffer()) as buffer:
            buffer.resize(file.size)
            file.read_into(buffer.data)


def measure(url, mib, rounds):
    client = fsspec.filesystem("s3")
    buffers = filled_buffers(mib)
    rows = []
    # The plain transfer also has its files in memory.
    copies = [tempfile.TemporaryFile(dir="/dev/shm") for _ in buffers]  # noqa: SIM115
    files = [Path(f"/proc/self/fd/{it.fileno()}") for it in copies]
    for file, buffer in zip(files, buffers.values(), strict=True):
        file.write_bytes(buffer.data)

    def plain(run):
        put_s = sum(timed(client.put_file, str(it), f"{run}/{it.name}") for it in files)
        get_s = sum(timed(client.get_file, f"{run}/{it.name}", str(it)) for it in files)
        return {"put_s": put_s, "get_s": get_s}

    def ours(run):
        write_s, extra_mib = everstep(run, buffers)
        return {"write_s": write_s, "read_s": timed(read, run), "extra_mib": extra_mib}

    for number in range(rounds):
        rows.append({})
        for function in (plain, ours) if number % 2 else (ours, plain):
            run = f"{url}/{secrets.token_hex(4)}"
            rows[-1] |= function(run)
            client.rm(run, recursive=True)
    return {
        "write_ratio": statistics.median(it["write_s"] / it["put_s"] for it in rows),
        "read_ratio": statistics.median(it["read_s"] / it["get_s"] for it in rows),
        **{key: statistics.median(it[key] for it in rows) for key in rows[0]},
        "extra_mib": max(it["extra_mib"] for it in rows),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--url", help="a folder in your own bucket")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        if args.url is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            os.environ.update(stack.enter_context(s3_server.running(folder)).environment())
        url = args.url or f"s3://{s3_server.BUCKET}"
        # The client's import and first connection are not timed.
        fsspec.filesystem("s3").exists(f"{url}/none")
        result = measure(url, args.mib, args.rounds)
    print(
        json.dumps(result) if args.json else "\n".join(f"{k}: {v:.2f}" for k, v in result.items())
    )


if __name__ == "__main__":
    main()
