"""What `everstep stragglers` costs a worker and the lighthouse.

    python bench/launcher/stragglers.py [--blocks 81] [--ranks 8000] [--json]

The worker: a loop of tiny operations, 50 frames deep, runs in blocks with and without the sampler,
in turn. A third series is again without it, and shows what the measurement can see. The sampler
runs at 20 times its rate, and the median extra time is scaled down to ten samples a second.

The lighthouse: simulated ranks with timed GPUs report windows of 64 slots. The figure is the CPU
time of the slowest report, which completes a window and has all ranks compared.
"""

import argparse
import json
import os
import random
import statistics
import time

from everstep.core.node_reports import NodeReport
from everstep.core.stragglers.comparison import SAMPLE_MS
from everstep.core.stragglers.measurement import Measurement, Reporter
from everstep.core.stragglers.messages import SLOTS_MAX, Cause, Place, RankWindow, Window
from everstep.monitor import page
from everstep.monitor.sampler import Sampler

DEPTH = 50
RATE_FACTOR = 20
BLOCK_STEPS = 500
RANKS_PER_NODE = 8
PLACES = [Place(Cause.LINE, f"train.py:{line}") for line in range(6)]
LATE_RANK = 5
# Each returns the extra milliseconds of a rank in a slot.
JOBS = {
    "healthy": lambda _rank, _slot: 0,
    "late-rank": lambda rank, _slot: 500 * (rank == LATE_RANK),
    "uneven-work": lambda rank, slot: 3000 * (rank == slot),
}


class CountingSampler(Sampler):
    samples = 0

    def _sample(self, pause_s: float) -> None:
        self.samples += 1
        super()._sample(pause_s)


def worker_cost(blocks: int, depth: int = DEPTH) -> dict[str, float]:
    if depth:
        return worker_cost(blocks, depth - 1)
    import torch

    torch.set_num_threads(1)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    batch = torch.ones(1)
    words = page.blank()

    def block_s() -> float:
        began_at = time.perf_counter()
        for _ in range(BLOCK_STEPS):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            words[page.W_STEP_AT] = time.monotonic_ns()
            words[page.W_STEPS] += 1
        return time.perf_counter() - began_at

    block_s()
    costs, noises, plains = [], [], []
    for _ in range(blocks):
        words[page.W_SAMPLE_UNTIL] = 2**63
        sampler = CountingSampler(words, os.devnull, SAMPLE_MS / 1e3 / RATE_FACTOR)
        sampler.start(optimizer)
        sampled_s = block_s()
        words[page.W_SAMPLE_UNTIL] = 0
        while sampler.after_step(0):
            time.sleep(0.001)
        plain_s, again_s = block_s(), block_s()
        # At its usual rate, the sampler would take this long for as many samples.
        usual_s = sampler.samples * SAMPLE_MS / 1e3
        costs.append((sampled_s - plain_s) / usual_s)
        noises.append((again_s - plain_s) / usual_s)
        plains.append(plain_s)
    return {
        "step_us": 1e6 * statistics.median(plains) / BLOCK_STEPS,
        "cost_percent": 100 * statistics.median(costs),
        "noise_percent": 100 * statistics.median(noises),
    }


def rank_window(window: Window, rank: int, job: str, chance: random.Random) -> RankWindow:
    extra_ms = [JOBS[job](rank, slot) for slot in range(SLOTS_MAX)]
    own_ms = [it + 100 * chance.randrange(2, 5) for it in extra_ms]
    step_s = {"healthy": 1.0, "late-rank": 1.5, "uneven-work": 4.0}[job]
    return RankWindow(
        window=window,
        rank=rank,
        steps=SLOTS_MAX,
        seconds=SLOTS_MAX * step_s,
        median_step_s=step_s,
        own_ms=tuple(own_ms),
        places_ms=tuple((place, sum(own_ms) >> 1 + n) for n, place in enumerate(PLACES)),
        peak_place=PLACES[0],
        gpu_ms=tuple(it + chance.randrange(880, 920) for it in extra_ms),
    )


def lighthouse_cost(ranks: int, job: str) -> dict[str, object]:
    chance = random.Random(0)
    measurement = Measurement()
    measurement.is_watched = True
    nodes = [Reporter(str(n), f"gpu{n}", RANKS_PER_NODE) for n in range(ranks // RANKS_PER_NODE)]
    longest_s = 0.0
    window = None
    # The first window begins in the second turn. Two windows are reported in the turns after.
    for turn, step in enumerate([0, 1, 2, 2, 3, 3]):
        asked, window = window, None
        for number, node in enumerate(nodes):
            of_node = range(number * RANKS_PER_NODE, (number + 1) * RANKS_PER_NODE)
            windows = tuple(rank_window(asked, it, job, chance) for it in of_node) if asked else ()
            report = NodeReport(round="1", steps=step * SLOTS_MAX, windows=windows)
            before_s = time.process_time()
            request = measurement.record_report(node, report, step * 100.0 + turn)
            longest_s = max(longest_s, time.process_time() - before_s)
        window = request and request.window
    finding = measurement.result.finding
    assert measurement.result.sampled_ranks == len(nodes) * RANKS_PER_NODE
    return {
        "ms": 1e3 * longest_s,
        "finding": finding and finding.kind.value,
        "rank": finding and finding.rank,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--blocks", type=int, default=81)
    parser.add_argument("--ranks", type=int, default=8000)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    # A lighthouse has not imported torch, whose objects would slow down garbage collections.
    lighthouse = {job: lighthouse_cost(args.ranks, job) for job in JOBS}
    worker = worker_cost(args.blocks)
    if args.json:
        print(json.dumps({"worker": worker, "lighthouse": lighthouse}))
        return
    print(
        f"sampling costs a step of {worker['step_us']:.0f} us {worker['cost_percent']:.3f} %; "
        f"noise {worker['noise_percent']:.3f} %"
    )
    for job, it in lighthouse.items():
        print(f"{args.ranks} ranks, {job}: {it['ms']:.0f} ms; found {it['finding']}, {it['rank']}")


if __name__ == "__main__":
    main()
