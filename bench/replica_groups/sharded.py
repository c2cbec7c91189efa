"""A sharded model in two groups of two ranks: FSDP2 under Everstep beside torch's own HSDP, on the same four processes.

    python bench/replica_groups/sharded.py [--blocks 10] [--steps 5] [--kills 5] [--json]

Prints milliseconds a step (min / median / max over blocks), and the ratio of each Everstep block to the HSDP block
beside it. HSDP is a 2D mesh, which does not survive the loss of a process. Then what the kill of a group costs the
other: its longest step around the kill, less its median step.
"""

import argparse
import itertools
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from steady_state import timed
from workers.figures import cell, spread
from workers.job import Job, Process, report

GROUPS = RANKS = 2
WIDTH, LAYERS, BATCH = 512, 8, 64
DEADLINE_S = 120.0
AROUND_S = 1.0  # of the kill
STEPS_BEFORE_MIN = 4  # for the median, however slow they are


def make_model(mesh: Any) -> Any:
    import torch
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    layers = [
        torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.GELU()) for _ in range(LAYERS)
    ]
    for layer in layers:
        fully_shard(layer, mesh=mesh)
    net = torch.nn.Sequential(*layers)
    fully_shard(net, mesh=mesh)
    return net


def stepping(model: Any, net: Any, optimizer: Any) -> Callable[[], None]:
    import torch

    inputs = torch.randn(BATCH, WIDTH)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()

    return step


def everstep_loop(manager: Any, mesh: Any) -> Callable[[], None]:
    import torch

    import everstep as es

    net = make_model(mesh)
    model = es.DistributedDataParallel(manager, net)
    return stepping(model, net, es.Optimizer(manager, torch.optim.AdamW(net.parameters(), lr=1e-4)))


def join(lighthouse: str, group: int, rank: int) -> Any:
    import everstep as es

    place = {
        "replica_group_id": group,
        "replica_groups": GROUPS,
        "group_rank": rank,
        "group_size": RANKS,
    }
    return es.Manager(lighthouse=lighthouse, join="run_along", **place)


def compare(place: int, rendezvous: str, lighthouse: str, options: argparse.Namespace) -> None:
    """One of the four ranks: blocks of steps in turn."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{rendezvous}", rank=place, world_size=GROUPS * RANKS)
    mesh = init_device_mesh("cpu", (GROUPS, RANKS), mesh_dim_names=("groups", "ranks"))
    with join(lighthouse, *divmod(place, RANKS)) as manager:
        net = make_model(mesh)
        hsdp = stepping(net, net, torch.optim.AdamW(net.parameters(), lr=1e-4))
        loops = {"everstep": everstep_loop(manager, mesh["ranks"]), "hsdp": hsdp}
        for loop in loops.values():
            timed(loop, options.steps)  # warm-up
        blocks: dict[str, list[float]] = {kind: [] for kind in loops}
        for block in range(options.blocks):
            for kind in sorted(loops, reverse=bool(block % 2)):
                dist.barrier()
                blocks[kind].append(timed(loops[kind], options.steps) * 1e3)
        dist.barrier()
    if place == 0:
        report("measured", blocks=blocks)
    dist.destroy_process_group()


def train(group: int, rank: int, rendezvous: str, lighthouse: str) -> None:
    """A rank of a group that trains until it is killed; its leader tells when each step ended, and with how many."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh

    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=RANKS)
    with join(lighthouse, group, rank) as manager:
        step = everstep_loop(manager, init_device_mesh("cpu", (RANKS,)))
        while True:
            step()
            if rank == 0:
                report("step", groups=manager.num_participants())


def start_group(job: Job, group: int, rendezvous: Path, lighthouse: str) -> list[Process]:
    return [
        job.call(f"rank {rank} of group {group}", train, group, rank, str(rendezvous), lighthouse)
        for rank in range(RANKS)
    ]


def measure_kills(kills: int) -> list[float]:
    """Milliseconds that each costs the group that lives."""
    costs = []
    with Job(DEADLINE_S) as job:
        lighthouse = job.start_lighthouse()
        survivor, _ = start_group(job, 0, job.folder / "survivor", lighthouse)

        def ends_of_steps(is_enough: Callable[[float, int], bool]) -> list[float]:
            """Read on until a step that ended then, with so many groups, is the last one wanted."""
            ends = []
            while True:
                step = job.next_report(survivor)
                ends.append(step["at"])
                if is_enough(step["at"], step["groups"]):
                    return ends

        for number in range(kills):
            victims = start_group(job, 1, job.folder / f"victim{number}", lighthouse)
            ends_of_steps(lambda _, groups: groups == GROUPS)
            began_at = time.monotonic()
            before = ends_of_steps(lambda at, _, since=began_at: at > since + 2 * AROUND_S)
            while len(before) < STEPS_BEFORE_MIN:
                before += ends_of_steps(lambda *_: True)
            killed_at = time.monotonic()
            for victim in victims:
                victim.kill()
            after = ends_of_steps(lambda at, _, since=killed_at: at > since + AROUND_S)
            median = statistics.median(b - a for a, b in itertools.pairwise(before))
            longest = max(b - a for a, b in itertools.pairwise([before[-1], *after]))
            costs.append((longest - median) * 1e3)
    return costs


def measure_steps(options: argparse.Namespace) -> dict[str, list[float]]:
    with Job(DEADLINE_S + options.blocks * options.steps) as job:
        shared = (str(job.folder / "world"), job.start_lighthouse(), options)
        ranks = [job.call(f"rank {it}", compare, it, *shared) for it in range(GROUPS * RANKS)]
        job.until_done(*ranks)
        return job.next_report(ranks[0])["blocks"]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--blocks", type=int, default=10)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

    blocks = measure_steps(options)
    costs = measure_kills(options.kills)
    ratios = [
        ours / theirs for ours, theirs in zip(blocks["everstep"], blocks["hsdp"], strict=True)
    ]
    result = {
        "benchmark": "sharded",
        "everstep_ms": spread(blocks["everstep"]),
        "hsdp_ms": spread(blocks["hsdp"]),
        "ratio": spread(ratios, 2),
        "kill_costs_ms": spread(costs),
    }
    if options.json:
        print(json.dumps(result))
        return
    for name, values in result.items():
        print(f"{name:14}{values if isinstance(values, str) else cell(values)}")


if __name__ == "__main__":
    main()
