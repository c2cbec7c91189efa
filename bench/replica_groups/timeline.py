"""Shows where a native loop's step spends its time, beside that of torch's DDP.

    python bench/replica_groups/timeline.py [--size 27] [--views on] [--batches 4 32] [--seconds 130 40]
                             [--starts 2] [--trace FILE] [--json]

One job runs under `everstep run`, with two groups of one rank, and the other under torchrun. Both
are alive at once, and take turns in short blocks of steps. Timing begins when the launcher's
standbys have imported torch.

Both jobs start `--starts` times. How much memory malloc returns to the kernel in each step differs
from process to process, and the page faults that follow can outweigh Everstep's cost. Each batch
size gets its `--seconds` after each start. The table has the mean time of each phase:

    backward      until the last gradient is computed; this includes starting the earlier buckets
    reductions    starting the last bucket, and waiting for all of them
    confirmation  waiting until the other rank holds the averages too
    set .grad     from there until `backward()` returns
    vote          from there until the optimizer begins its update

In each phase the training thread is running, or queued for a core, or else asleep. Below the table,
each job's median step is drawn for both ranks. `--trace` writes all steps to a file that Perfetto
and chrome://tracing can open.
"""

import argparse
import contextlib
import itertools
import json
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from steady_state import GROUPS, SIZES, TOKENS
from workers.figures import mean_and_margin
from workers.machine_load import OtherLoad, describe
from workers.step_trace import PHASES, Span
from workers.timeline_jobs import Blocks, both_jobs

NAMES = {"plain": "DDP", "native": "Everstep"}
BLOCK_S = 1.0
PICTURE_COLUMNS = 80

# For each rank, the spans of one step, beginning with its phases in order.
Step = list[list[Span]]
# For each of the two jobs, the steps of one block.
Pair = dict[str, list[Step]]


def trace_block(job: Blocks, steps: int, batch_size: int) -> list[Step]:
    job.begin(steps, batch_size=batch_size, is_traced=True)
    by_rank = []
    for rank in range(GROUPS):
        spans = [Span(*it) for it in job.report(rank)["spans"]]
        starts = [it.began_at for it in spans if it.name == PHASES[0]]
        limits = itertools.pairwise([*starts, float("inf")])
        by_rank.append([[it for it in spans if low <= it.began_at < high] for low, high in limits])
    return [list(step) for step in zip(*by_rank, strict=True)]


def take_turns(jobs: dict[str, Blocks], batch_size: int, seconds: float) -> list[Pair]:
    # The first step with a new batch size allocates memory, and does not count.
    warm_up = [step for job in jobs.values() for step in trace_block(job, 1, batch_size)]
    steps = max(1, round(BLOCK_S / elapsed_s(warm_up)))
    pairs = []
    ends_at = time.monotonic() + seconds
    while not pairs or time.monotonic() < ends_at:
        pairs += [
            {form: trace_block(jobs[form], steps, batch_size) for form in order}
            for order in itertools.permutations(jobs)
        ]
    return pairs


@contextlib.contextmanager
def launchers_timed(jobs: dict[str, Blocks], shares: dict[str, list[float]]) -> Iterator[None]:
    """Append to `shares` the percentage of a core that each job's launcher uses in the block.

    A launcher also runs during the other job's turns, so the ratio of the steps hides its cost.
    """
    began_at = time.monotonic()
    before = {form: job.launcher_cpu_s() for form, job in jobs.items()}
    yield
    for form, job in jobs.items():
        used_s = job.launcher_cpu_s() - before[form]
        shares[form].append(round(100 * used_s / (time.monotonic() - began_at), 2))


def per_step(steps: list[Step], field: str, names: tuple[str, ...]) -> float:
    """Return the sum of a field over the spans with these names, as a mean of steps and ranks."""
    spans = (span for step in steps for rank in step for span in rank)
    return sum(getattr(it, field) for it in spans if it.name in names) / len(steps) / GROUPS


def elapsed_s(steps: list[Step]) -> float:
    return per_step(steps, "seconds", PHASES)


def steps_of(pairs: list[Pair], form: str) -> list[Step]:
    return [step for pair in pairs for step in pair[form]]


def ratio(pairs: list[Pair]) -> float:
    return round(elapsed_s(steps_of(pairs, "native")) / elapsed_s(steps_of(pairs, "plain")), 3)


def phases(steps: list[Step]) -> dict[str, dict[str, float]]:
    rows = {phase: (phase,) for phase in PHASES} | {"step": PHASES}
    return {
        row: {
            "ms": round(1e3 * per_step(steps, "seconds", names), 2),
            "running": round(1e3 * per_step(steps, "running_s", names), 2),
            "in hooks": round(1e3 * per_step(steps, "hooks_s", names), 2),
            "queued": round(1e3 * per_step(steps, "queued_s", names), 2),
            "faults": round(per_step(steps, "page_faults", names)),
        }
        for row, names in rows.items()
    }


def bucket_starts_ms(steps: list[Step]) -> list[float]:
    """Return when each allreduce begins, counted from the start of the backward pass."""
    rows = []
    for spans in itertools.chain.from_iterable(steps):
        backward_at = next(it.began_at for it in spans if it.name == "backward")
        rows.append(sorted(it.began_at - backward_at for it in spans if it.name == "allreduce"))
    return [round(1e3 * statistics.mean(bucket), 1) for bucket in zip(*rows, strict=True)]


def picture(pairs: list[Pair]) -> list[str]:
    """Draw each job's median step. A letter is a phase's initial, and a digit numbers a bucket."""
    medians = {}
    for form in NAMES:
        steps = sorted(steps_of(pairs, form), key=lambda step: elapsed_s([step]))
        medians[form] = steps[len(steps) // 2]
    column_s = max(elapsed_s([step]) for step in medians.values()) / PICTURE_COLUMNS
    lines = [f"One column is {1e3 * column_s:.1f} ms."]
    for form, step in medians.items():
        began_at = min(spans[0].began_at for spans in step)
        times = [began_at + (column + 0.5) * column_s for column in range(2 * PICTURE_COLUMNS)]
        for rank, spans in enumerate(step):
            thread = {it: it.name[0] for it in spans if it.name in PHASES}
            reductions = sorted(it for it in spans if it.name == "allreduce")
            buckets = {it: str(number % 10) for number, it in enumerate(reductions)}
            lines.append(f"{NAMES[form]:<9}rank {rank} {draw(thread, times)}")
            lines.append(f"{'allreduce':>15} {draw(buckets, times)}")
    return lines


def draw(letters: dict[Span, str], times: list[float]) -> str:
    def letter(at: float) -> str:
        return next((letters[it] for it in letters if 0 <= at - it.began_at < it.seconds), " ")

    return "".join(map(letter, times)).rstrip()


def summarize(batch_size: int, starts: list[list[Pair]]) -> dict[str, Any]:
    pairs = [pair for start in starts for pair in start]
    extra_ms = [1e3 * (elapsed_s(it["native"]) - elapsed_s(it["plain"])) for it in pairs]
    return {
        "tokens": batch_size * TOKENS,
        "steps": len(steps_of(pairs, "plain")),
        "ratio": ratio(pairs),
        "ratios_of_starts": [ratio(start) for start in starts],
        "extra_ms": mean_and_margin(extra_ms),
        "phases": {form: phases(steps_of(pairs, form)) for form in NAMES},
        "bucket_starts_ms": {form: bucket_starts_ms(steps_of(pairs, form)) for form in NAMES},
        "picture": picture(pairs),
    }


def write_trace(path: Path, pairs: list[Pair]) -> None:
    events = [
        {
            "ph": "X",
            "name": span.name,
            "pid": f"{NAMES[form]} rank {rank}",
            # DDP's allreduces may overlap, which the spans of one track must not.
            "tid": "training" if span.name in PHASES else f"allreduce {number}",
            "ts": 1e6 * span.began_at,
            "dur": 1e6 * span.seconds,
            "args": span._asdict(),
        }
        for form in NAMES
        for step in steps_of(pairs, form)
        for rank, spans in enumerate(step)
        for number, span in enumerate(sorted(spans))
    ]
    path.write_text(json.dumps({"traceEvents": events}))


def show(row: dict[str, Any]) -> None:
    extra, margin = row["extra_ms"]
    print(
        f"{row['tokens']} tokens, {row['steps']} steps: {row['ratio']:.3f} of DDP's elapsed time, "
        f"or {extra:+.1f} ± {margin:.1f} ms; by start: {row['ratios_of_starts']}"
    )
    heads = "".join(f"{head:>9}" for head in row["phases"]["plain"]["step"])
    print(" " * 12 + "".join(f"{name + ':':>11}{heads}" for name in NAMES.values()))
    for phase in row["phases"]["plain"]:
        cells = (row["phases"][form][phase].values() for form in NAMES)
        print(f"{phase:<12}", *("".join(f"{it:>9g}" for it in job) for job in cells), sep=" " * 11)
    for form, starts in row["bucket_starts_ms"].items():
        print(f"{NAMES[form]}'s buckets start {starts} ms into the backward pass.")
    print(*row["picture"], "", sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", choices=SIZES, default="27", help="millions of parameters")
    parser.add_argument(
        "--views", choices=["on", "off"], default="on", help="gradient_as_bucket_view"
    )
    parser.add_argument("--batches", type=int, nargs="+", default=[4, 32], help="batch sizes")
    parser.add_argument("--starts", type=int, default=2)
    parser.add_argument("--seconds", type=float, nargs="+", default=[130, 40], help="for each size")
    parser.add_argument("--trace", type=Path, metavar="FILE")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.starts, *options.batches) < 1:
        parser.error("--starts and --batches must be at least 1")
    if len(options.seconds) != len(set(options.batches)):
        parser.error("--seconds needs one number for each of --batches")
    if options.trace and not options.trace.parent.is_dir():
        parser.error(f"--trace: {options.trace.parent} is not a directory")

    load = OtherLoad()
    found: dict[int, list[list[Pair]]] = {size: [] for size in options.batches}
    shares: dict[str, list[float]] = {form: [] for form in NAMES}
    for _ in range(options.starts):
        with (
            both_jobs(options.size, has_views=options.views == "on") as jobs,
            launchers_timed(jobs, shares),
        ):
            for batch_size, seconds in zip(found, options.seconds, strict=True):
                found[batch_size].append(take_turns(jobs, batch_size, seconds))
    if options.trace:
        pairs = [pair for starts in found.values() for start in starts for pair in start]
        write_trace(options.trace, pairs)
    rows = [summarize(batch_size, starts) for batch_size, starts in found.items()]
    if options.json:
        result = {"rows": rows, "launcher_percent": shares, "load": load.percent()}
        print(json.dumps({"benchmark": "timeline", **result}))
        return
    for row in rows:
        show(row)
    for form, percent in shares.items():
        print(f"{NAMES[form]}'s launcher used {statistics.mean(percent):.1f} % of a core.")
    print(describe(load.percent()))


if __name__ == "__main__":
    main()
