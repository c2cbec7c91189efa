"""Several batches a step: each sample counts once, and the step stays as large as it was when groups die."""

import copy
import threading
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from tests.support.kit.counting import Counting
from tests.support.kit.groups import DEADLINE_S, Crash, run_groups
from tests.support.kit.loop import sgd, wrap

SAMPLES = 48


def job(manager: es.Manager, steps: int) -> tuple[list[int], torch.Tensor]:
    """Which samples this group trained on, and the weights."""
    inputs = torch.randn(96, 4, generator=torch.Generator().manual_seed(1))
    dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True), torch.arange(96))
    net = torch.nn.Linear(4, 1)
    for parameter in net.parameters():  # the groups are threads, and share torch's random numbers
        torch.nn.init.constant_(parameter, 0.1)
    model, optimizer = wrap(manager, net)
    sampler = es.DistributedSampler(manager, dataset, batch_size=4, global_batch_size=16)
    loader = DataLoader(dataset, batch_sampler=sampler, num_workers=0)
    seen: list[int] = []
    for _ in sampler.epochs(99):
        for batches in sampler.steps(loader):
            optimizer.zero_grad()
            for x, y, numbers in batches:
                torch.nn.functional.mse_loss(model(x), y).backward()  # type: ignore[no-untyped-call]
                seen += numbers.tolist()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            if optimizer.step().step == steps:
                return seen, torch.cat([p.detach().flatten() for p in net.parameters()])
    raise AssertionError


@pytest.mark.parametrize("groups", [pytest.param(3, marks=pytest.mark.soak), 5])
def test_any_number_of_groups_makes_the_same_steps(groups: int) -> None:
    with es.Manager() as manager:
        alone, weights = job(manager, steps=8)
    together = run_groups(groups, lambda manager, _: job(manager, steps=8))
    for _, found in together:
        torch.testing.assert_close(found, weights, rtol=1e-5, atol=1e-6)
    if groups <= 4:
        assert sorted(number for seen, _ in together for number in seen) == sorted(alone)


def test_a_step_is_as_large_as_before_from_the_first_one_after_a_death() -> None:
    """And every sample counts once an epoch."""
    deaths = {1: [3, 8], 2: [8]}  # of each group, in the step after

    def run(manager: es.Manager, group: int) -> tuple[list[int], list[float]]:
        script = Counting(manager, SAMPLES, deaths.get(group))
        dataset = TensorDataset(torch.arange(SAMPLES))
        sampler = es.DistributedSampler(manager, dataset, batch_size=2, global_batch_size=8)
        loader = DataLoader(dataset, batch_sampler=sampler, num_workers=0)

        for _ in sampler.epochs(6):
            for batches in sampler.steps(loader):
                script.step(samples for (samples,) in batches)
        return script.sizes, script.counts

    (sizes, counts), *others = run_groups(3, run)
    assert len(deaths[1]) < 2, "it may have come back too late for its second"
    assert not deaths[2]
    assert all(counts == theirs for _, theirs in others)
    assert sum(counts) == sum(sizes)
    assert max(counts) - min(counts) <= 1, "only samples beyond the last epoch's end count more"
    assert min(counts) >= 6
    assert len([size for size in sizes if size != 8]) <= 3 + 7, "a death, or a block that it owes"


def curve(
    manager: es.Manager, begin_with: torch.nn.Module, deaths: list[int], steps: int = 25
) -> list[float]:
    """The loss on all samples after each step that this life has made."""
    net = copy.deepcopy(begin_with)
    inputs = torch.randn(512, 8, generator=torch.Generator().manual_seed(1))
    targets = inputs.prod(1, keepdim=True).tanh() + inputs.sum(1, keepdim=True)
    model, optimizer = wrap(manager, net, sgd(net, lr=0.02, momentum=0.5))
    dataset = TensorDataset(inputs, targets)
    sampler = es.DistributedSampler(manager, dataset, batch_size=8, global_batch_size=96)
    loader = DataLoader(dataset, batch_sampler=sampler)
    losses: list[float] = []
    for _ in sampler.epochs(99):
        for batches in sampler.steps(loader):
            optimizer.zero_grad()
            for x, y in batches:
                if deaths and manager.current_step() >= deaths[0]:
                    del deaths[0]
                    raise Crash
                torch.nn.functional.mse_loss(model(x), y).backward()  # type: ignore[no-untyped-call]
            result = optimizer.step()
            with torch.no_grad():
                losses.append(torch.nn.functional.mse_loss(net(inputs), targets).item())
            if result.step == steps:
                return losses
    raise AssertionError


@pytest.mark.soak
def test_the_loss_falls_as_without_deaths() -> None:
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
    with es.Manager() as manager:
        undisturbed = curve(manager, net, [])
    deaths: dict[int, list[int]] = {0: [], 1: [5, 20], 2: [12]}
    disturbed, *_ = run_groups(3, lambda manager, group: curve(manager, net, deaths[group]))
    assert not deaths[2]
    assert disturbed == pytest.approx(undisturbed, rel=0.1)


@pytest.mark.parametrize(
    "global_batch_size", [pytest.param(None, marks=pytest.mark.soak(release=True)), 12]
)
def test_a_group_that_joins_after_a_step_that_a_grad_scaler_skipped_costs_no_sample(
    global_batch_size: int | None,
) -> None:
    has_skipped, lives = threading.Event(), [0, 0]

    def run(manager: es.Manager, group: int) -> list[int]:
        """What it has trained on since the other one is back."""
        lives[group] += 1
        assert lives[group] == 1 or has_skipped.wait(DEADLINE_S)
        script = Counting(manager, SAMPLES)
        dataset = TensorDataset(torch.arange(SAMPLES))
        sampler = es.DistributedSampler(
            manager, dataset, batch_size=4, global_batch_size=global_batch_size
        )
        loader = DataLoader(dataset, batch_sampler=sampler)
        trained: list[int] = []
        begun_at = -1
        for _ in sampler.epochs(10_000):
            for batches in sampler.steps(loader):
                script.optimizer.zero_grad()
                step, is_alone = manager.current_step(), manager.num_participants() == 1
                if group == 1 and lives[1] == 1 and step == 3:
                    raise Crash
                begun_at = -1 if is_alone else step if begun_at < 0 else begun_at
                taken = [number for (samples,) in batches for number in samples.tolist()]
                script.model(torch.ones(1, SAMPLES)).sum().backward()
                if is_alone:
                    trained.clear()
                    has_skipped.set()
                elif script.optimizer.step():
                    trained += taken
                    if has_skipped.is_set() and manager.current_step() == begun_at + 14:
                        return trained
        raise AssertionError

    # The script commits no step while it is alone, and a group that is catching up needs such
    # steps.
    one, other = run_groups(2, run, join="wait")
    counts = Counter(one + other)
    assert len(counts) == SAMPLES
    assert max(counts.values()) - min(counts.values()) <= 1
