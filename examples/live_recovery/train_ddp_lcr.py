"""A replica group joins a job that trains already, with its peers' live state. See the README beside this file."""

import argparse
import collections
import logging
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es

SHOW_EVERY_S = 2.0
SHOWN_BEFORE_S = 5.0
# Each step sleeps this long, in place of a real model's work on a GPU.
COMPUTE_S = 0.2
GROUPS = 2
STEPS_DRAWN = 2000  # of each group, at most

log = logging.getLogger("everstep.example")


class StepTimes:
    """When this group's latest steps ended, and how long each took, in seconds on a clock of its own."""

    def __init__(self) -> None:
        self._steps: collections.deque[tuple[float, float]] = collections.deque(maxlen=STEPS_DRAWN)
        self._last_at = time.monotonic()
        self._joined_at = 0.0

    def step_ended(self) -> None:
        now = time.monotonic()
        self._steps.append((now, now - self._last_at))
        self._last_at = now

    def joined(self) -> None:
        """The step that ended last is the first that all groups committed: everybody's clock has its zero there."""
        self._joined_at = self._last_at

    def table(self, rank: int) -> torch.Tensor:
        """[group, step, (end, duration)], zeros but for this group: a sum over the groups has everybody's."""
        rows = torch.zeros(GROUPS, STEPS_DRAWN, 2, dtype=torch.float64)
        for i, (end, took) in enumerate(self._steps):
            rows[rank, i] = torch.tensor([end - self._joined_at, took])
        return rows


def draw(path: Path, table: torch.Tensor, title: str) -> None:
    """Draw the step times of the group that was there first, around the join."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(8, 3.6), layout="constrained")
    first, second = ([row for row in rows if row[1]] for rows in table.tolist())
    # The second group's first step includes most of the copy.
    first_end, first_took = second[0]
    began = first_end - first_took
    axes.axvspan(began, 0.0, color="0.92", label="group 1 connects and copies the state")
    shown = [(end, took * 1e3) for end, took in first if end > began - SHOWN_BEFORE_S]
    ends, times_ms = zip(*shown, strict=True)
    axes.plot(ends, times_ms, "o", markersize=4, label="a step of group 0")
    axes.set(title=title, ylim=(0, 1.4 * max(times_ms)), ylabel="step time in ms")
    axes.set(xlabel="seconds since the first step that both groups committed")
    axes.legend(loc="upper left")
    figure.savefig(path, dpi=100)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--steps-together", type=int, default=30, help="end this many steps after the second came"
    )
    parser.add_argument(
        "--transport", choices=("http", "process_group"), default="http", help="of the live state"
    )
    parser.add_argument(
        "--state-gib",
        type=float,
        default=0.0,
        help="state beside the model's, the same in all groups",
    )
    parser.add_argument(
        "--plot", type=Path, metavar="PNG", help="draw the step times around the join"
    )
    parser.add_argument(
        "--join",
        choices=("run_along", "wait"),
        default="run_along",
        help="whether the first group keeps training during the copy, or pauses",
    )
    parser.add_argument("--log-level", default="INFO", help="DEBUG shows each part of the join")
    args = parser.parse_args()
    if args.plot is not None:
        try:
            import matplotlib  # noqa: F401
        except ImportError:
            parser.error("--plot needs matplotlib: pip install 'everstep[plot]'")
    return args


def main() -> None:
    args = parse()
    es.configure_logging(level=args.log_level)
    with es.Manager(join=args.join, recovery_transport=args.transport) as manager:
        table = train(manager, args.state_gib, args.steps_together)
    if args.plot is not None:  # the others do not wait for it
        draw(
            args.plot,
            table,
            f"a group joins, {args.state_gib:g} GiB of state, transport {args.transport}",
        )


def train(manager: es.Manager, state_gib: float, steps_together: int) -> torch.Tensor:
    """Until so many steps after the second group came; returns everybody's step times."""
    inputs = torch.randn(4096, 16, generator=torch.Generator().manual_seed(0))
    dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    net = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 1))
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters(), lr=1e-3))
    sampler = es.DistributedSampler(manager, dataset, batch_size=32)
    loader = DataLoader(dataset, batch_sampler=sampler)
    ballast = torch.nn.Module()
    ballast.register_buffer(
        "state", torch.rand(int(state_gib * (1 << 28)))
    )  # its memory is real from the start
    manager.register("ballast", ballast)
    times = StepTimes()
    shown_at, last_step = 0.0, 0
    for _ in sampler.epochs(1_000_000):
        for x, y in sampler.batches(loader):
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(x), y)
            time.sleep(COMPUTE_S)
            loss.backward()
            is_last = manager.current_step() + 1 == last_step
            table = times.table(manager.participating_rank() or 0) if is_last else torch.empty(0)
            # This sum is a part of the step, so after the commit every group has all times.
            if is_last:
                manager.allreduce(table, op="sum")
            result = optimizer.step()
            times.step_ended()
            if result.ran_along:
                log.info("this group catches up; its gradients do not count yet")
            if not last_step and result.participants == GROUPS:
                last_step = result.step + steps_together
                times.joined()
                log.info("step %d is the first that 2 groups committed", result.step)
            is_end = is_last and result.committed
            if is_end or time.monotonic() - shown_at > SHOW_EVERY_S:
                shown_at = time.monotonic()
                log.info(
                    "step %d, %d groups, loss %.4f", result.step, result.participants, loss.item()
                )
            if is_end:
                everything = [*net.parameters(), *ballast.buffers()]
                log.info("the end: parameters sum to %.6f", sum(p.sum().item() for p in everything))
                return table
    raise AssertionError("unreachable")


if __name__ == "__main__":
    main()
