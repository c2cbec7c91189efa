"""Times a resume on another number of ranks, and the planning of one in a very large job.

    python bench/memory/resize.py [--mib 1024] [--rounds 7] [--json]
    python bench/memory/resize.py --plan [--ranks 8000] [--json]

The first form stores a sharded state with three ranks and with two. Two ranks then load it in
turns: `restore()` of the former, `restore()` of the latter, and `dcp.load` of the former. After the
first round, all files are in the page cache.

The second form runs some ranks' part in a resize from `--ranks` ranks to 8 fewer, with the tensors
of Llama 3 405B and Adam. Each tensor keeps only one column, and the other ranks' messages are made
up, so this times everything but the transfer.
"""

import argparse
import collections
import contextlib
import functools
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist

import everstep as es
from everstep.core.memory.parts import CheckpointId, PartId, parts_at
from everstep.memory.nodes.buffers import Buffer
from everstep.memory.nodes.peers import CHILDREN_MAX
from everstep.memory.resizing.generators import Hashes
from everstep.memory.resizing.per_rank import Rules
from everstep.memory.resizing.resize import RankRecord, Resize
from everstep.memory.resizing.survey import Survey
from everstep.memory.state_files import StateView
from everstep.state.contents import tags
from everstep.state.contents.assembly import length_of, place_of
from everstep.state.generators import global_generators
from everstep.state.manifest import Tagged
from everstep.state.random_state import get_states

LAYERS = 64
COLUMNS = 1024
# These are the first dimensions of the parameters of Llama 3 405B.
LLAMA_ROWS = (128256, *126 * (16384, 1024, 1024, 16384, 53248, 53248, 16384, 16384, 16384), 128256)


def sharded_model(mib):
    from torch.distributed.fsdp import fully_shard

    rows = (mib << 20) // (4 * COLUMNS * LAYERS)
    with torch.device("meta"):
        model = torch.nn.Sequential(*(torch.nn.Linear(COLUMNS, rows) for _ in range(LAYERS)))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    model.to_empty(device="cpu")
    for parameter in model.parameters():
        parameter.detach().to_local().fill_(dist.get_rank())
    return model


def worker(args):
    import torch.distributed.checkpoint as dcp

    dist.init_process_group("gloo")
    model = sharded_model(args.mib)

    def checkpointer(name):
        options = {"directory": args.folder, "resizable": True, "allow_finished": True}
        return es.MemoryCheckpointer({"model": model}, name=name, **options)

    if args.worker == "save":
        optimizer = torch.optim.SGD(model.parameters())
        for _ in checkpointer(str(dist.get_world_size())).steps(1):
            optimizer.step()
        if dist.get_world_size() == 3:
            dcp.save(model.state_dict(), checkpoint_id=Path(args.folder, "dcp"))
        return
    loads = {
        "same_size_s": checkpointer("2").restore,
        "resized_s": checkpointer("3").restore,
        "dcp_s": lambda: dcp.load(model.state_dict(), checkpoint_id=Path(args.folder, "dcp")) or 1,
    }
    seconds = {}
    for name in random.Random(args.worker).sample(list(loads), len(loads)):
        dist.barrier()
        began_at = time.monotonic()
        assert loads[name]()
        dist.barrier()
        seconds[name] = time.monotonic() - began_at
    if dist.get_rank() == 0:
        Path(args.folder, "seconds").write_text(json.dumps(seconds))


def time_loads(args):
    with tempfile.TemporaryDirectory() as folder:

        def job(ranks, task):
            launcher = ["-m", "everstep", "run", "--standalone", "--no-standby"]
            script = [__file__, f"--worker={task}", f"--folder={folder}", f"--mib={args.mib}"]
            command = [sys.executable, *launcher, f"--nproc-per-node={ranks}", *script]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                sys.exit(done.stderr)

        job(3, "save")
        job(2, "save")
        rounds = []
        for number in range(args.rounds):
            job(2, number)
            rounds.append(json.loads(Path(folder, "seconds").read_text()))
    result = {name: statistics.median(it[name] for it in rounds) for name in rounds[0]}
    for name in ("same_size", "dcp"):
        ratios = (it["resized_s"] / it[f"{name}_s"] for it in rounds)
        result[f"ratio_to_{name}"] = statistics.median(ratios)
    return result


def llama_state(rank, ranks):
    mesh = tags.Mesh(shape=(ranks,), names=None, ranks=ranks, coordinate=(rank,))

    def shard(rows):
        tag = tags.DTensorTag(mesh, (tags.MeshPlacement("shard"),), (rows, 1), (1, 1))
        return Tagged(tag, torch.zeros(length_of(place_of(tag)[0]), 1))

    weights = {f"layers.{number}.weight": shard(it) for number, it in enumerate(LLAMA_ROWS)}
    moments = {
        number: {"step": torch.ones(()), "exp_avg": shard(it), "exp_avg_sq": shard(it)}
        for number, it in enumerate(LLAMA_ROWS)
    }
    return {
        "model": Tagged(tags.ModuleTag(tuple(weights)), weights),
        "optimizer": Tagged(tags.StatefulTag(), {"state": moments}),
    }


@functools.cache
def part_of(rank, ranks):
    record = RankRecord(generators=get_states(global_generators()) | {"python": bytes(rank)})
    view = StateView(llama_state(rank, ranks), msgspec.msgpack.encode(record), set())
    with contextlib.closing(Buffer()) as own, contextlib.closing(Buffer()) as shared:
        view.copy(own, shared, 0, 1)
        return memoryview(bytearray(own.data))


class MadeUpPeers:
    """Stands for the other ranks of a job, whose messages are as large as they would be."""

    def __init__(self, rank, former_size, world_size):
        self.rank = rank
        self.former_size = former_size
        self.world_size = world_size
        self.opened = set()

    @contextlib.contextmanager
    def open(self, part, _home):
        self.opened.add(part.index)
        yield part_of(part.index, self.former_size)

    def all_reduce(self, value, combine, value_type=None):
        others = value
        if isinstance(value, Survey):
            meshes = {self.former_size: {it: it for it in range(self.former_size)}}
            holders = dict.fromkeys(("model", "optimizer"), (self.former_size, 0))
            others = msgspec.structs.replace(value, meshes=meshes, holders=holders)
        elif value and self.rank in value:
            others = {
                rank: {name: Hashes(rank, rank) for name in value[self.rank]}
                for rank in range(self.world_size)
            }
        for _ in range(CHILDREN_MAX + 1):
            message = msgspec.msgpack.encode(others)
            value = combine(value, msgspec.msgpack.decode(message, type=value_type or type(value)))
        return value

    def broadcast(self, _):
        from everstep.memory.resizing.per_rank import pack_first_values

        return pack_first_values({}, Rules({}), ())


def plan_of(rank, former_size, world_size):
    """Return the seconds that this rank needs for one load, and the number of parts that it reads."""
    peers = MadeUpPeers(rank, former_size, world_size)
    current = llama_state(rank, world_size)
    current["optimizer"].content["state"].clear()
    checkpoint = CheckpointId(world_size=former_size)
    parts = parts_at([rank], checkpoint, world_size) or [PartId(checkpoint, 0, 1)]
    began_at = time.process_time()
    resize = Resize(peers, parts)
    resize.position()
    why = resize.compare(Rules({}))
    assert not why, why
    resize.share_first_values()
    resize.generators(global_generators(), [], None)
    with resize._open() as former:
        stored = former[resize._origin].stored
        devices = collections.defaultdict(lambda: torch.device("cpu"))
        read = functools.partial(stored.read, device=torch.device("cpu"))
        resize._build(former, list(stored.tags), read, current, devices)
    return time.process_time() - began_at, len(peers.opened)


def time_plans(args):
    world_size = args.ranks - 8
    results = []
    for rank in (0, 1000 % world_size, world_size // 2, world_size - 1):
        # The first call makes up the former ranks' files.
        plan_of(rank, args.ranks, world_size)
        results.append(plan_of(rank, args.ranks, world_size))
    return {"slowest_rank_s": max(results)[0], "most_parts": max(it for _, it in results)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--plan", action="store_true")
    parser.add_argument("--ranks", type=int, default=8000)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--folder", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        worker(args)
        dist.destroy_process_group()
        return
    result = time_plans(args) if args.plan else time_loads(args)
    lines = (f"{name}: {it:.2f}" for name, it in result.items())
    print(json.dumps(result) if args.json else "\n".join(lines))


if __name__ == "__main__":
    main()
