"""The cost of a healthy step beside torch's DDP, for transformers of several sizes.

    python bench/replica_groups/steady_state.py [--sizes 1 6 27 120] [--blocks 20] [--with torchft] [--json]

Two replica groups train with the README's loop. All contenders run in the same processes, and take
turns in short blocks of steps. Each block is compared with the block of DDP beside it. The table
gives the median of the blocks, and the range that holds their middle half.

`--control` adds a second copy of torch's DDP, whose distance from the first shows the noise.
With `--ranks 2` each group has two ranks that hold copies, and torch's DDP has all four processes.
"""

import argparse
import contextlib
import dataclasses
import datetime
import itertools
import json
import os
import platform
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch
import torch.distributed as dist
from rivals import rival
from torch.utils.data import DataLoader, DistributedSampler
from workers.job import Job, free_port, report

import everstep as es

GROUPS = 2
BATCH_SIZE = 4
TOKENS = 32  # in a sample
SAMPLES = 4096
LEARNING_RATE = 1e-3
# Millions of parameters, and the width and the number of layers that give about so many.
SIZES = {"0.1": (64, 2), "1": (144, 4), "6": (288, 6), "27": (528, 8), "120": (912, 12)}
# A block has as many steps as take about this long.
BLOCK_S = 0.4
WARM_UP_STEPS = 3
VOTES = 500
PATIENCE_S = 3600.0

Step = Callable[[], None]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Place:
    """Where a process stands in the benchmark, and the servers that it uses."""

    rank: int
    store_port: int
    lighthouse: str
    rivals_lighthouse: str


@dataclasses.dataclass(frozen=True)
class Block:
    """What a step of one block has taken, on the clock and of all threads' processor time."""

    seconds: float
    processor_s: float


# ---- the contenders


def make_model(size: str, device: str) -> torch.nn.Module:
    width, layers = SIZES[size]
    torch.manual_seed(0)
    layer = torch.nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
    model = torch.nn.Sequential(
        torch.nn.Embedding(256, width), torch.nn.TransformerEncoder(layer, layers)
    )
    return model.to(device)


def make_samples() -> Any:
    return torch.randint(256, (SAMPLES, TOKENS), generator=torch.Generator().manual_seed(0))


def torch_batches(
    batch_size: int = BATCH_SIZE, rank: int | None = None, world_size: int | None = None
) -> Iterator[torch.Tensor]:
    """Return a rank's batches. The rank and the world size default to those of torch's group."""
    samples = make_samples()
    loader = DataLoader(samples, batch_size, sampler=DistributedSampler(samples, world_size, rank))
    return itertools.chain.from_iterable(itertools.repeat(loader))


def step_of(model: Any, optimizer: Any, batches: Iterator[torch.Tensor], device: str) -> Step:
    def step() -> None:
        tokens = next(batches).to(device)
        optimizer.zero_grad()
        model(tokens).square().mean().backward()
        result = optimizer.step()
        if isinstance(result, es.StepResult) and not result:
            raise RuntimeError(f"a step was aborted without a fault: {result.why}")

    return step


def ddp_step(size: str, device: str) -> Step:
    model = torch.nn.parallel.DistributedDataParallel(make_model(size, device))
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    return step_of(model, optimizer, torch_batches(), device)


def everstep_step(size: str, device: str, manager: es.Manager) -> Step:
    model = es.DistributedDataParallel(manager, make_model(size, device), ranks="copies")
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=LEARNING_RATE))
    samples = make_samples()
    sampler = es.DistributedSampler(manager, samples, batch_size=BATCH_SIZE)
    batches = sampler.batches(DataLoader(samples, batch_sampler=sampler), endless=True)
    return step_of(model, optimizer, batches, device)


def torchft_step(size: str, device: str, manager: Any) -> Step:
    """Its DistributedDataParallel and its optimizer wrapper, as its README has them."""
    import torchft

    model = torchft.DistributedDataParallel(manager, make_model(size, device))
    optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=LEARNING_RATE))
    return step_of(model, optimizer, torch_batches(), device)


# ---- measuring


def timed(step: Step, steps: int) -> float:
    """Return the seconds that a step takes."""
    began_at = time.perf_counter()
    for _ in range(steps):
        step()
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return (time.perf_counter() - began_at) / steps


def run_block(step: Step, steps: int) -> Block:
    # Otherwise this block would pay for a process that is late from the last one.
    dist.barrier(dist.group.WORLD)
    used_s = time.process_time()
    seconds = timed(step, steps)
    return Block(seconds, (time.process_time() - used_s) / steps)


def take_turns(contenders: dict[str, Step], blocks: int, device: str) -> dict[str, list[Block]]:
    """Run blocks of all contenders in turn. Each is the first equally often."""
    for step in contenders.values():
        timed(step, WARM_UP_STEPS)
    count = torch.tensor(max(1, round(BLOCK_S / timed(contenders["ddp"], 1))), device=device)
    dist.broadcast(count, 0, dist.group.WORLD)

    found: dict[str, list[Block]] = {name: [] for name in contenders}
    for order in itertools.islice(itertools.cycle(itertools.permutations(contenders)), blocks):
        for name in order:
            found[name].append(run_block(contenders[name], int(count)))
    return found


def time_of_a_vote(manager: es.Manager) -> float:
    """Return the seconds of the exchange that ends each step, when all members come at once."""
    group = manager._engine.participant.session.runtime.process_group
    return statistics.median(timed(lambda: group.least("a vote", [0] * 7), 1) for _ in range(VOTES))


def measure(size: str, place: Place, options: argparse.Namespace) -> dict[str, Any]:
    device = options.device
    with contextlib.ExitStack() as stack:
        manager = es.Manager(
            lighthouse=place.lighthouse,
            backend=devices.backend(device),
            job_id=f"bench-{size}",
            replica_group_id=str(place.rank // options.ranks),
            replica_groups=GROUPS,
            group_rank=place.rank % options.ranks,
            group_size=options.ranks,
        )
        stack.enter_context(manager)
        contenders = {
            "ddp": ddp_step(size, device),
            "everstep": everstep_step(size, device, manager),
        }
        if options.control:
            contenders["ddp again"] = ddp_step(size, device)
        if options.rival:
            store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            group = place.rank + GROUPS * SIZES[size][0]
            rivals = rival.manager(place.rivals_lighthouse, group, store.port, init_sync=False)
            contenders["torchft"] = torchft_step(size, device, stack.enter_context(rivals))
        blocks = take_turns(contenders, options.blocks, device)
        vote_s = time_of_a_vote(manager)
        dist.barrier(dist.group.WORLD)
    return {
        "parameters": f"{size} M",
        "vote_ms": round(vote_s * 1e3, 3),
        **{name: figures(own, blocks["ddp"]) for name, own in blocks.items()},
    }


def figures(own: list[Block], of_ddp: list[Block]) -> dict[str, Any]:
    pairs = list(zip(own, of_ddp, strict=True))
    percent = [100 * (ours.seconds / theirs.seconds - 1) for ours, theirs in pairs]
    return {
        "steps_a_second": round(1 / statistics.median(block.seconds for block in own), 3),
        "processor_ms": round(1e3 * statistics.median(block.processor_s for block in own), 2),
        # The lower quartile, the median and the upper quartile.
        "percent_over_ddp": [
            round(value, 1) for value in statistics.quantiles(percent, method="inclusive")
        ],
    }


def worker(place: Place, options: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    devices.take_own(options.device, place.rank)
    processes = GROUPS * options.ranks
    store = dist.TCPStore("127.0.0.1", place.store_port, processes, place.rank == 0)
    backend = devices.backend(options.device)
    dist.init_process_group(backend, store=store, rank=place.rank, world_size=processes)
    rows = [measure(size, place, options) for size in options.sizes]
    if place.rank == 0:
        report("measured", rows=rows)
    dist.barrier()
    dist.destroy_process_group()


# ---- the command


def run(options: argparse.Namespace) -> list[dict[str, Any]]:
    if options.rival:
        rival.require()
    with Job(PATIENCE_S) as job:
        servers = {
            "lighthouse": job.start_lighthouse(),
            "rivals_lighthouse": rival.start_lighthouse(job, min_replicas=GROUPS)
            if options.rival
            else "",
            "store_port": free_port(),
        }
        ranks = [
            job.call(f"rank {rank}", worker, Place(rank=rank, **servers), options)
            for rank in range(GROUPS * options.ranks)
        ]
        job.until_done(*ranks)
        # gpu.py looks for the warning that a job has diverged.
        sys.stderr.writelines(rank.log() for rank in ranks)
        return job.next_report(ranks[0])["rows"]


def show(rows: list[dict[str, Any]]) -> None:
    today = datetime.date.today()
    print(f"{today}, {platform.machine()}, {os.cpu_count()} cores; {' '.join(sys.argv)}")
    print(f"{'parameters':>10}  {'':<10}{'steps/s':>9}{'processor ms':>14}  time over DDP")
    for row in rows:
        for name, found in row.items():
            if not isinstance(found, dict):
                continue
            low, median, high = found["percent_over_ddp"]
            over = "" if name == "ddp" else f"{median:+.1f} % ({low:+.1f} to {high:+.1f})"
            speed = f"{found['steps_a_second']:>9.2f}{found['processor_ms']:>14.1f}"
            print(f"{row['parameters']:>10}  {name:<10}{speed}  {over}")
    print(f"One vote takes {statistics.median(row['vote_ms'] for row in rows):.2f} ms.")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--sizes",
        nargs="+",
        choices=SIZES,
        default=["1", "6", "27", "120"],
        help="millions of parameters; 120 needs 9 GB of memory with a rival",
    )
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--ranks", type=int, default=1, help="of each replica group")
    devices.add_option(parser)
    parser.add_argument(
        "--with", dest="rival", choices=["torchft"], help="measure it in the same run"
    )
    parser.add_argument("--control", action="store_true", help="measure DDP against itself, too")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.rival and options.ranks > 1:
        parser.error("torchft averages nothing within a group: leave out --with or --ranks")
    if options.blocks < 2:
        parser.error("--blocks must be at least 2, for a spread")
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

    rows = run(options)
    if options.json:
        print(json.dumps({"benchmark": "steady_state", "rows": rows}))
    else:
        show(rows)


if __name__ == "__main__":
    main()
