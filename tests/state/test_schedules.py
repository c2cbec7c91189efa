"""A replay reaches a large count without a call for each step, and with the same rates."""

import pytest
import torch
from torch.optim import lr_scheduler as lr

from everstep.state.schedule_formulas import advance
from everstep.state.schedules import Replay, Snapshot


class Formula(lr.LRScheduler):
    def __init__(self, optimizer, length):
        self.length = length
        super().__init__(optimizer)

    def get_lr(self):
        return [it * (1 - self.last_epoch / self.length) for it in self.base_lrs]


class OwnCounter(lr.LRScheduler):
    calls = 0

    def get_lr(self):
        self.calls += 1
        return [it / max(1, self.calls / 1000) for it in self.base_lrs]


def warmup_and_cosine(optimizer, length):
    warmup = length // 10
    phases = [
        lr.LinearLR(optimizer, 0.1, total_iters=warmup),
        lr.CosineAnnealingLR(optimizer, length - warmup),
    ]
    return lr.SequentialLR(optimizer, phases, [warmup])


WITH_FORMULA = {
    "cosine": lr.CosineAnnealingLR,
    "linear": lambda it, length: lr.LinearLR(it, 1.0, 0.0, length),
    "polynomial": lambda it, length: lr.PolynomialLR(it, length, 2.0),
    "steps": lambda it, length: lr.StepLR(it, length // 5),
    "milestones": lambda it, length: lr.MultiStepLR(it, [length // 5, length // 2]),
    "one cycle": lambda it, length: lr.OneCycleLR(it, 0.1, length),
    "restarts": lambda it, length: lr.CosineAnnealingWarmRestarts(it, length // 7, 2),
    "lambda": lambda it, length: lr.LambdaLR(it, lambda count: 1 - count / length),
    "sequential": warmup_and_cosine,
    "the script's own": Formula,
}
WITHOUT_FORMULA = {
    "multiplicative": lambda it, _: lr.MultiplicativeLR(it, lambda _: 0.999),
    "own counter": lambda it, _: OwnCounter(it),
}


def built(make, length):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1, momentum=0.9)
    scheduler = make(optimizer, length)
    optimizer.step()
    return optimizer, scheduler


def replayed(make, length, count):
    optimizer, scheduler = built(make, length)
    replay = Replay(Snapshot(optimizer), Snapshot(scheduler), {}, {}, has_new_rate=False)
    replay.to(count, is_edited=True)
    return optimizer, scheduler


def next_settings(optimizer, scheduler, steps=3):
    settings = []
    for _ in range(steps):
        settings += [optimizer.param_groups[0][it] for it in ("lr", "momentum")]
        settings += scheduler.get_last_lr()
        scheduler.step()
    return settings


@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize("name", WITH_FORMULA | WITHOUT_FORMULA)
@pytest.mark.parametrize("count", [299, 300, 2000])
def test_a_jump_gives_the_rates_of_single_steps(name, count):
    make = (WITH_FORMULA | WITHOUT_FORMULA)[name]
    optimizer, scheduler = built(make, 3000)
    for _ in range(count):
        scheduler.step()

    jumped = built(make, 3000)
    advance(jumped[1], count, single_steps_max=10)

    assert next_settings(*jumped) == pytest.approx(next_settings(optimizer, scheduler), rel=1e-9)


@pytest.mark.parametrize("name", WITH_FORMULA)
def test_a_million_steps_on_512_ranks_need_few_calls(name):
    """accelerate steps a scheduler once for each rank."""

    class Counted(dict):
        writes = 0

        def __setitem__(self, key, value):
            Counted.writes += 1
            assert Counted.writes < 10_000
            super().__setitem__(key, value)

    def make(optimizer, length):
        optimizer.param_groups[0] = Counted(optimizer.param_groups[0])
        return WITH_FORMULA[name](optimizer, length)

    count = 512 * 10**6
    optimizer, scheduler = replayed(make, 2 * count, count)

    assert scheduler.last_epoch == count
    assert 0 < optimizer.param_groups[0]["lr"] < 0.1
