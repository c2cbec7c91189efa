"""Times a node's write to a bucket that limits each connection, in turns with a single client.

The rival has all parts sent by one client with eight connections, as in release 0.9. The server runs
on loopback, and discards the pieces. This also samples the memory of the client processes.

    python bench/memory/bucket_ranks.py [--ranks 8] [--mib 128] [--connection-mib-s 2] [--json]
"""

import argparse
import asyncio
import contextlib
import json
import os
import re
import secrets
import subprocess
import sys
import time
from pathlib import Path

import fsspec
from aiohttp import web

from everstep.core.memory.messages import UseDirectory
from everstep.core.memory.parts import CheckpointId, Contents, PartId
from everstep.net.memory_file import memory_file
from everstep.storage.directory_writer import DirectoryWriter
from everstep.storage.node_write import NodeWrite
from everstep.storage.stored_checkpoint import CheckpointRecord

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.support import proc
from tests.support.s3_server import S3Server

# ---- the server


async def serve(bytes_per_s):
    objects = {}

    def xml(text):
        return web.Response(text=f"<Result>{text}</Result>", content_type="application/xml")

    def listing(prefix):
        rests = [key.removeprefix(prefix) for key in objects if key.startswith(prefix)]
        names = {prefix + it.partition("/")[0] for it in rests}
        return xml("".join(f"<Contents><Key>{it}</Key><Size>1</Size></Contents>" for it in names))

    async def receive_piece(request):
        began_at, size = time.monotonic(), 0
        async for block in request.content.iter_any():
            size += len(block)
            await asyncio.sleep(began_at + size / bytes_per_s - time.monotonic())
        return web.Response(headers={"ETag": "tag"})

    async def handle(request):
        key = request.path.removeprefix("/bucket").lstrip("/")
        if "Expect" in request.headers:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if "partNumber" in request.query:
            return await receive_piece(request)
        if "uploads" in request.query:
            return xml("<UploadId>id</UploadId>")
        if "list-type" in request.query:
            return listing(request.query["prefix"])
        if request.method in ("PUT", "POST"):
            objects[key] = await request.read()
            return xml("")
        if request.method == "DELETE":
            objects.pop(key, None)
            return web.Response(status=204)
        return web.Response(body=objects[key]) if key in objects else web.Response(status=404)

    server = await asyncio.get_running_loop().create_server(web.Server(handle), "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


@contextlib.contextmanager
def running_server(mib_per_s):
    command = [sys.executable, __file__, "--serve", "--connection-mib-s", str(mib_per_s)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        port = int(server.stdout.readline())
        os.environ.update(S3Server(Path(), "127.0.0.1", port).environment())
        yield server.pid


# ---- the writes


def private_mib(pid):
    with contextlib.suppress(OSError, TypeError):
        return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10
    return 0


def write(source, ranks, size, server_pid):
    """Write a checkpoint as an agent does. Return the seconds, and the peak of a client process."""
    checkpoint = CheckpointId(1, 1, "0" * 8, ranks)
    url = f"s3://bucket/{secrets.token_hex(4)}"
    writer = DirectoryWriter(UseDirectory(path=url, job="0", every_s=1, holds_claim=False), "0", id)
    # An agent's client has made calls before its first write.
    writer.directory.storage.names()
    sizes = {PartId(checkpoint, rank): size for rank in range(ranks)} | {
        PartId(checkpoint, 0, 1): 1
    }
    task = NodeWrite(
        directory=writer.directory,
        checkpoint=checkpoint,
        record=CheckpointRecord(saved_at=0),
        files={part: (os.dup(source), Contents(it, 0)) for part, it in sizes.items()},
        ranks=range(ranks),
    )
    peak_mib = 0
    began_at = time.monotonic()
    writer.add(task)
    while writer.is_advancing() and checkpoint not in writer.published:
        children = {it.pid for it in proc.descendants(os.getpid())} - {server_pid}
        peak_mib = max([peak_mib, *map(private_mib, children)])
        time.sleep(0.1)
    seconds = time.monotonic() - began_at
    assert checkpoint in writer.published
    while writer.is_advancing():
        time.sleep(0.1)
    return seconds, peak_mib


@contextlib.contextmanager
def single_client():
    """Give fsspec a setting that cannot be passed to another process, and that changes nothing."""
    fsspec.config.conf["gs"] = {"unused": object()}
    yield
    del fsspec.config.conf["gs"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--mib", type=int, default=128, help="the size of each rank's part")
    parser.add_argument("--connection-mib-s", type=float, default=2)
    parser.add_argument("--no-rival", action="store_true")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        asyncio.run(serve(args.connection_mib_s * (1 << 20)))
        return
    source = memory_file("bench")
    os.ftruncate(source, args.mib << 20)
    with running_server(args.connection_mib_s) as server_pid:
        cpu_before_s = time.process_time()
        write_s, peak_mib = write(source, args.ranks, args.mib << 20, server_pid)
        result = {"write_s": write_s, "agent_cpu_s": time.process_time() - cpu_before_s}
        result["process_peak_mib"] = peak_mib
        if not args.no_rival:
            with single_client():
                result["rival_s"], _ = write(source, args.ranks, args.mib << 20, server_pid)
            result["speedup"] = result["rival_s"] / write_s
    print(
        json.dumps(result) if args.json else "\n".join(f"{k}: {v:.2f}" for k, v in result.items())
    )


if __name__ == "__main__":
    main()
