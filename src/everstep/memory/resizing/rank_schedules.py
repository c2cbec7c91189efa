"""Compares the schedules of a scheduler that accelerate steps once for each rank.

Its count grows by the number of ranks in each step, so most scripts multiply the schedule's length
by that number. A resize converts the count. That is right only if the script's new schedule then
has the rates that the former one would have had, so each checkpoint records a sample of those.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from torch.optim.lr_scheduler import OneCycleLR

from everstep.state.schedule_formulas import rates_at
from everstep.torch_private.schedulers import count_in

# The rates of this many steps are recorded at even distances, and of as many at growing ones.
SAMPLES = 100
# The rest of a loop whose length is unknown is taken to have this many steps.
STEPS_UNKNOWN = 10**7
# Rates may differ by this share of the largest. The second holds if an epoch has got another number
# of steps, since the script then rounds its lengths differently.
TOLERANCE = 1e-6
ROUNDED_TOLERANCE = 0.01


class RankSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """The rest of one scheduler's schedule. This is a stored format."""

    ranks: int
    count: int
    # The rates of the parameter groups after so many further steps. It is empty if they are unknown.
    rates: dict[int, list[float]]

    @property
    def is_constant(self) -> bool:
        return bool(self.rates) and all(it == self.rates[0] for it in self.rates.values())


def stepped_per_rank(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Return the schedulers that accelerate has wrapped among these objects, and steps that way."""
    return {
        name: it.scheduler
        for name, it in objects.items()
        if type(it).__name__ == "AcceleratedScheduler"
        if it.step_with_optimizer and not it.split_batches
    }


def record_schedule(scheduler: Any, ranks: int, steps_left: int) -> RankSchedule:
    count = count_in(vars(scheduler))
    even = {steps_left * it // SAMPLES for it in range(SAMPLES)}
    growing = {int(steps_left ** (it / SAMPLES)) for it in range(SAMPLES)}
    rates = {}
    for steps in sorted(even | growing):
        # Some schedulers raise after their end.
        if (at_count := rates_at(scheduler, count + steps * ranks)) is None:
            break
        rates[steps] = at_count
    return RankSchedule(ranks=ranks, count=count, rates=rates)


def why_different(saved: RankSchedule, scheduler: Any, ratio: float, *, is_rounded: bool) -> str:
    """Say where the rates differ if all counts are multiplied by `ratio`, or return ""."""
    if not saved.rates:
        return "its later rates cannot be computed"
    peaks = [max(map(abs, rates)) for rates in zip(*saved.rates.values(), strict=True)]
    # The phases of a OneCycleLR end one count early, on any number of ranks.
    is_rounded |= isinstance(scheduler, OneCycleLR)
    tolerance = ROUNDED_TOLERANCE if is_rounded else TOLERANCE
    for steps, olds in saved.rates.items():
        count = saved.count + steps * saved.ranks
        news = rates_at(scheduler, round(count * ratio))
        where = f"in step {count // saved.ranks + 1:,}"
        if news is None:
            return f"it would have no learning rate {where}"
        for old, new, peak in zip(olds, news, peaks, strict=False):
            if abs(new - old) > tolerance * peak:
                return f"{where} its learning rate would be {new:.6g} instead of {old:.6g}"
    return ""
