"""What it costs a healthy step to watch for NaN, or to be exact, as a share of its processor time.

    python bench/replica_groups/probes.py [--sizes 1 6 27] [--steps 30] [--json]

That is far below the noise between two runs. So this times the work itself, within the steps of two
groups that train the models of steady_state.py. An exact step has one batch in each group, and a
loader without workers, which is the worst case.
"""

import argparse
import json
import multiprocessing
import statistics
import time
from collections.abc import Callable
from typing import Any

import steady_state
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.replica_groups.data.exactness import Exactness
from everstep.replica_groups.engine.suspects.diagnosis import Diagnosis
from everstep.replica_groups.engine.suspects.divergence_watch import DivergenceWatch
from everstep.replica_groups.engine.suspects.gradient_check import GradientCheck, StepGradients
from everstep.replica_groups.engine.suspects.probes import Probes
from everstep.state.generators import TemporarySeed

WATCHING = {
    Probes: ("note_sent", "note_average", "pass_ended", "end_attempt"),
    Diagnosis: ("step_decided",),
    DivergenceWatch: ("step_committed",),
    GradientCheck: ("fails",),
    StepGradients: ("note_averaged",),
}
BEING_EXACT = {TemporarySeed: ("seed", "restore"), Exactness: ("objection", "step_decided")}
watched_s: list[float] = []
exact_s: list[float] = []


def timed(function: Callable[..., Any], times: list[float]) -> Callable[..., Any]:
    def call(*arguments: Any, **options: Any) -> Any:
        began_at = time.thread_time()
        result = function(*arguments, **options)
        times.append(time.thread_time() - began_at)
        return result

    return call


def prepare_process() -> None:
    torch.set_num_threads(1)
    for functions, times in ((WATCHING, watched_s), (BEING_EXACT, exact_s)):
        for owner, names in functions.items():
            for name in names:
                setattr(owner, name, timed(getattr(owner, name), times))


def percents(
    group: int, address: str, size: str, steps: int, skips: bool | None
) -> tuple[float, float]:
    """Return the share of the watching, and that of `isfinite().all()` for each gradient."""
    with es.Manager(lighthouse=address, replica_group_id=str(group), replica_groups=2) as manager:
        model = es.DistributedDataParallel(manager, steady_state.make_model(size, "cpu"))
        sgd = torch.optim.SGD(model.parameters(), lr=steady_state.LEARNING_RATE)
        optimizer = es.Optimizer(manager, sgd, skip_nonfinite=skips)
        batches = iter(steady_state.make_samples()[group::2].split(steady_state.BATCH_SIZE))
        step = steady_state.step_of(model, optimizer, batches, "cpu")
        watching, by_hand = [], []
        for _ in manager.steps(steps):
            watched_s.clear()
            began_at = time.process_time()
            step()
            step_s = time.process_time() - began_at
            began_at = time.thread_time()
            assert all(it.grad.isfinite().all() for it in model.parameters())
            by_hand.append(100 * (time.thread_time() - began_at) / step_s)
            watching.append(100 * sum(watched_s) / step_s)
    return round(statistics.median(watching), 2), round(statistics.median(by_hand), 2)


def exact_percent(group: int, address: str, size: str, steps: int) -> float:
    with es.Manager(lighthouse=address, replica_group_id=str(group), replica_groups=2) as manager:
        model = es.DistributedDataParallel(manager, steady_state.make_model(size, "cpu"))
        sgd = torch.optim.SGD(model.parameters(), lr=steady_state.LEARNING_RATE)
        optimizer = es.Optimizer(manager, sgd)
        samples = steady_state.make_samples()
        batch_size = steady_state.BATCH_SIZE
        sampler = es.DistributedSampler(
            manager, samples, batch_size=batch_size, global_batch_size=2 * batch_size, exact=True
        )
        by_step = sampler.steps(DataLoader(samples, batch_sampler=sampler), endless=True)
        shares = []
        for _ in manager.steps(steps):
            exact_s.clear()
            began_at = time.process_time()
            batches = next(by_step)
            optimizer.zero_grad()
            for tokens in batches:
                model(tokens).square().mean().backward()
            optimizer.step()
            shares.append(100 * sum(exact_s) / (time.process_time() - began_at))
    return round(statistics.median(shares), 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--sizes", nargs="+", choices=steady_state.SIZES, default=["1", "6", "27"])
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found: dict[str, dict[str, float]] = {size: {} for size in options.sizes}
    with multiprocessing.get_context("spawn").Pool(2, prepare_process) as pool:
        for size, row in found.items():
            for name, skips in (("default", None), ("skip_nonfinite", True)):
                with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
                    jobs = [
                        (group, lighthouse.address, size, options.steps, skips) for group in (0, 1)
                    ]
                    row[name], row["isfinite by hand"] = pool.starmap(percents, jobs)[0]
            with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
                groups = [(group, lighthouse.address, size, options.steps) for group in (0, 1)]
                row["exact"] = pool.starmap(exact_percent, groups)[0]
    if options.json:
        print(json.dumps(found))
        return
    for size, row in found.items():
        print(f"{size:>4} M parameters:", ", ".join(f"{name} {it} %" for name, it in row.items()))


if __name__ == "__main__":
    main()
