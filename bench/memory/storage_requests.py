"""Counts each node's requests for one write to a bucket, on simulated nodes with eight ranks each.

Each node is a thread that runs the agent's own write. The bucket is a dict, whose listings take one
request for each 1,000 entries, as on S3. Uploading a part takes --upload-s. Deleting old checkpoints
is not counted: one node does that, with a request for each file.

    python bench/memory/storage_requests.py [--nodes 10 100 1000] [--upload-s 10] [--json]
"""

import argparse
import collections
import json
import math
import os
import posixpath
import statistics
import threading
import time

import fsspec
import xxhash

from everstep.core.memory.parts import CheckpointId, Contents, PartId, replicated_node
from everstep.net.memory_file import memory_file
from everstep.storage.directory import Directory, find_checkpoint
from everstep.storage.node_write import NodeWrite
from everstep.storage.stored_checkpoint import CheckpointRecord

RANKS = 8
PAGE = 1000


class Bucket(fsspec.AbstractFileSystem):
    """A bucket in memory. The first word of a path is the node that asks, and is not in the key."""

    # Everstep takes this for an object store, which has no folders.
    protocol = ("counted", "gs")
    upload_s = 0.0
    folders = collections.defaultdict(dict)  # noqa: RUF012
    requests = collections.Counter()  # noqa: RUF012

    def _key(self, path, requests=1):
        node, _, key = path.partition("/")
        self.requests[node] += requests
        return key

    def _data(self, path):
        folder, name = posixpath.split(self._key(path))
        if (data := self.folders[folder].get(name)) is None:
            raise FileNotFoundError(path)
        return data

    def ls(self, path, detail=True):  # noqa: ARG002
        names = list(self.folders[self._key(path, 0)])
        self._key(path, max(1, math.ceil(len(names) / PAGE)))
        return [{"name": f"{path}/{name}"} for name in names]

    def info(self, path):
        return {"size": len(self._data(path))}

    def cat_file(self, path, start=None, end=None):
        return self._data(path)[start:end]

    def pipe_file(self, path, data):
        time.sleep(self.upload_s if path.endswith(".bin") else 0)
        folder, name = posixpath.split(self._key(path))
        self.folders[folder][name] = data
        while folder:
            folder, name = posixpath.split(folder)
            self.folders[folder][name] = None

    def rm_file(self, path):
        folder, name = posixpath.split(self._key(path))
        self.folders[folder].pop(name, None)


def measure(nodes):
    Bucket.folders.clear()
    Bucket.requests.clear()
    checkpoint = CheckpointId(2, 1, "0" * 8, nodes * RANKS)
    descriptor = memory_file("state")
    file = (
        descriptor,
        Contents(os.write(descriptor, b"state"), xxhash.xxh3_64_intdigest(b"state")),
    )
    complete = []

    def write(node):
        ranks, replicas = (
            range(it * RANKS, (it + 1) * RANKS) for it in (node, replicated_node(node, nodes))
        )
        parts = [PartId(checkpoint, rank) for rank in (*ranks, *replicas)]
        parts += [PartId(checkpoint, index, RANKS) for index in range(RANKS)]
        task = NodeWrite(
            directory=Directory(f"counted://{node}"),
            checkpoint=checkpoint,
            record=CheckpointRecord(saved_at=0),
            files=dict.fromkeys(parts, file),
            ranks=ranks,
        )
        complete.append(task.run(list, lambda: None))

    threads = [threading.Thread(target=write, args=(node,)) for node in range(nodes)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    counts = list(Bucket.requests.values())
    assert complete == [True] * nodes
    assert find_checkpoint("counted://reader")[1].id == checkpoint
    return {"nodes": nodes, "median": statistics.median(counts), "most": max(counts)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 1000])
    parser.add_argument("--upload-s", type=float, default=10)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    Bucket.upload_s = args.upload_s
    fsspec.register_implementation("counted", Bucket)
    rows = [measure(nodes) for nodes in args.nodes]
    lines = (
        "{nodes} nodes: {median:g} requests at the median, {most} at most".format(**it)
        for it in rows
    )
    print(json.dumps({"rows": rows}) if args.json else "\n".join(lines))


if __name__ == "__main__":
    main()
