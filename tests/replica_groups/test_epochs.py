"""Epochs and validation: what happens around the steps, once for each epoch, whoever dies or rejoins."""

import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import everstep as es
from everstep.errors import ConfigError
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import wrap
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

SAMPLES, BATCH = 12, 4
START_S = 60.0


class Loop:
    """A training loop that writes down which samples it trained on."""

    def __init__(self, manager: es.Manager, samples: int = SAMPLES) -> None:
        dataset = TensorDataset(torch.arange(samples))
        self.net = torch.nn.Linear(1, 1)
        self.model, self.optimizer = wrap(manager, self.net)
        self.sampler = es.DistributedSampler(manager, dataset, batch_size=BATCH)
        self.loader = DataLoader(dataset, batch_sampler=self.sampler)
        self.seen: list[int] = []

    def epoch(self, batches_max: int = SAMPLES) -> None:
        for number, (samples,) in enumerate(self.sampler.batches(self.loader), start=1):
            self.optimizer.zero_grad()
            self.model(samples.float().unsqueeze(1)).sum().backward()
            assert self.optimizer.step()
            self.seen += samples.tolist()
            if number == batches_max:
                break


def test_a_group_that_joins_begins_in_the_epoch_in_which_the_job_is() -> None:
    with es.Manager() as manager:
        loop = Loop(manager)
        state = loop.sampler.state_dict() | {"cursor": 2 * SAMPLES + BATCH}
        loop.sampler.load_state_dict(state)
        epochs = []
        for epoch in loop.sampler.epochs(4):
            epochs.append(epoch)
            loop.epoch()
        assert epochs == [2, 3]
        assert len(loop.seen) == 2 * SAMPLES - BATCH
        assert list(loop.sampler.epochs(4)) == [], (
            "a job that has trained all its epochs has none left"
        )


def test_the_length_of_a_loader_counts_all_groups_before_the_first_step_as_in_the_loop() -> None:
    def train(manager: es.Manager, _: int) -> list[int]:
        loop = Loop(manager, samples=10 * BATCH)
        lengths = [len(loop.loader)]  # what people give to a scheduler
        for _ in loop.sampler.epochs(1):
            lengths.append(len(loop.loader))  # and to a progress bar
            loop.epoch()
        return [*lengths, manager.current_step()]

    assert run_groups(2, train) == [[5, 5, 5], [5, 5, 5]]


def test_an_epoch_that_the_loop_leaves_early_is_over() -> None:
    with es.Manager() as manager:
        loop = Loop(manager)
        for _ in loop.sampler.epochs(2):
            loop.epoch(batches_max=1)
        assert loop.sampler.state_dict()["cursor"] == SAMPLES + BATCH


def test_a_group_that_was_down_continues_in_the_epoch_of_the_others_and_repeats_no_validation() -> (
    None
):
    with es.Manager() as manager:
        loop = Loop(manager)
        validated = []
        for epoch in loop.sampler.epochs(5):
            loop.epoch(batches_max=1)
            if epoch == 1:  # what recovery does when the others have come to epoch 3 meanwhile
                loop.sampler.load_state_dict(loop.sampler.state_dict() | {"cursor": 3 * SAMPLES})
            loop.epoch()
            validated.append(manager.current_step())
        assert validated == [3, 7, 10], "epochs 0, 3 and 4"


def test_a_group_that_is_busy_after_the_last_step_holds_nobody_up_though_another_has_died() -> None:
    """They would have to meet in a new quorum, if there were anything left to do."""
    is_over = threading.Event()
    # A group that leaves changes the other's count of participants, and its rank.
    have_noticed = threading.Barrier(2, timeout=START_S)

    def train(manager: es.Manager, group: int) -> int | None:
        loop = Loop(manager, 3 * SAMPLES)
        for _ in loop.sampler.epochs(1):
            for (samples,) in loop.sampler.batches(loop.loader):
                loop.optimizer.zero_grad()
                loop.model(samples.float().unsqueeze(1)).sum().backward()
                if loop.optimizer.step().step < 3:
                    continue
                if group == 2:
                    raise Crash
                wait_until(lambda: manager.num_participants() == 2)
                have_noticed.wait()
                if group == 0:
                    assert is_over.wait(START_S)
        rank = manager.participating_rank()
        is_over.set()
        return rank

    assert run_groups(3, train) == [0, 1]


def test_each_batch_counts_once_where_several_backward_passes_of_a_step_are_reduced() -> None:
    with es.Manager() as manager:
        loop = Loop(manager)
        for _ in loop.sampler.epochs(4):
            for number, (samples,) in enumerate(loop.sampler.batches(loop.loader), start=1):
                loop.model(samples.float().unsqueeze(1)).sum().backward()
                loop.seen += samples.tolist()
                if number == SAMPLES // BATCH:
                    assert loop.optimizer.step()
                    loop.optimizer.zero_grad()
        assert manager.current_step() == 4
        assert sorted(loop.seen) == sorted([*range(SAMPLES)] * 4)


def test_a_reduction_between_two_steps_costs_no_sample() -> None:
    with es.Manager() as manager:
        loop = Loop(manager)
        for _ in loop.sampler.epochs(2):
            for (samples,) in loop.sampler.batches(loop.loader):
                loop.optimizer.zero_grad()
                loop.model(samples.float().unsqueeze(1)).sum().backward()
                assert loop.optimizer.step()
                manager.allreduce(torch.ones(1)).wait()
        assert manager.current_step() == 2 * SAMPLES // BATCH


@pytest.mark.parametrize("parts", [1, 3])
def test_each_sample_counts_once_however_many_backward_passes_a_step_has(parts: int) -> None:
    """Without `no_sync`, as most scripts accumulate gradients."""

    def train(manager: es.Manager, _: int) -> list[int]:
        loop, seen = Loop(manager, 4 * SAMPLES), list[int]()
        for _ in loop.sampler.epochs(1):
            for number, (samples,) in enumerate(loop.sampler.batches(loop.loader)):
                seen += samples.tolist()
                if number % parts == 0:
                    loop.optimizer.zero_grad()
                loop.model(samples.float().unsqueeze(1)).sum().backward()
                if number % parts == parts - 1:
                    assert loop.optimizer.step()
        return seen

    one, other = run_groups(2, train)
    assert len(one) == len(other)
    assert sorted(one + other) == list(range(4 * SAMPLES))


def test_a_batch_that_is_drawn_after_a_skipped_step_and_a_load_does_not_count_as_reduced() -> None:
    """A change of the members would otherwise drop it while the script trains on it."""
    with es.Manager() as manager:
        loop = Loop(manager)
        scaler = torch.amp.GradScaler("cpu")
        for _ in loop.sampler.epochs(1):
            batches = iter(loop.sampler.batches(loop.loader))
            (samples,) = next(batches)
            loop.optimizer.zero_grad()
            scaler.scale(loop.model(samples.float().unsqueeze(1)).sum() * float("inf")).backward()
            scaler.step(loop.optimizer)
            scaler.update()
            loop.sampler.load_state_dict(loop.sampler.state_dict() | {"cursor": 8})
            next(batches)
            assert (len(loop.sampler._blocks.used), loop.sampler._blocks.reduced) == (1, [])
            break


def test_the_batch_of_a_step_that_a_grad_scaler_skips_counts_once() -> None:
    """As under torch's DDP."""
    with es.Manager() as manager:
        loop, seen = Loop(manager), list[int]()
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0)
        for _ in loop.sampler.epochs(1):
            for number, (samples,) in enumerate(loop.sampler.batches(loop.loader)):
                seen += samples.tolist()
                loop.optimizer.zero_grad()
                loss = loop.model(samples.float().unsqueeze(1)).sum() * (
                    float("inf") if number == 1 else 1.0
                )
                scaler.scale(loss).backward()
                scaler.step(loop.optimizer)
                scaler.update()
        assert sorted(seen) == list(range(SAMPLES))
        assert manager.current_step() == SAMPLES // BATCH - 1


def test_a_batch_that_is_drawn_ahead_counts_once() -> None:
    """Between the backward pass and the step."""
    with es.Manager() as manager:
        loop, seen = Loop(manager), list[int]()
        for _ in loop.sampler.epochs(2):
            batches = loop.sampler.batches(loop.loader)
            ahead = next(batches, None)
            while ahead is not None:
                (samples,) = ahead
                seen += samples.tolist()
                loop.optimizer.zero_grad()
                loop.model(samples.float().unsqueeze(1)).sum().backward()
                ahead = next(batches, None)
                assert loop.optimizer.step()
        assert sorted(seen) == sorted([*range(SAMPLES)] * 2)


def test_a_second_backward_pass_at_other_weights_takes_the_same_batch() -> None:
    """Sharpness-aware minimisation zeroes the gradients between the two."""
    with es.Manager() as manager:
        loop, seen = Loop(manager), list[int]()
        for _ in loop.sampler.epochs(1):
            for (samples,) in loop.sampler.batches(loop.loader):
                seen += samples.tolist()
                for _ in range(2):
                    loop.optimizer.zero_grad()
                    loop.model(samples.float().unsqueeze(1)).sum().backward()
                assert loop.optimizer.step()
        assert sorted(seen) == list(range(SAMPLES))


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(5))


def test_evaluate_sums_over_all_batches_of_a_loader_or_a_list() -> None:
    dataset = TensorDataset(torch.arange(10))
    with es.Manager() as manager:
        loader = DataLoader(dataset, batch_size=3)
        total, count = manager.evaluate(
            loader, lambda batch: torch.tensor([batch[0].sum(), len(batch[0])])
        )
        assert (total, count) == (45, 10)
        assert manager.evaluate([1, 2, 3], float) == 6
        assert manager.evaluate(DataLoader(Stream(), batch_size=2), len) == 5
        with pytest.raises(ConfigError, match="shuffle=False"):
            manager.evaluate(DataLoader(dataset, shuffle=True), len)
        with pytest.raises(ConfigError, match="an iterator cannot"):
            manager.evaluate(iter([1]), float)
        with pytest.raises(ConfigError, match="no batch"):
            manager.evaluate([], float)


DIES_IN_A_VALIDATION = """
import json, os, signal, sys
import torch
import everstep as es
from tests.support.kit.loop import make_step, sgd, wrap
from torch.utils.data import DataLoader, TensorDataset
group, life = os.environ["REPLICA_GROUP_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"]
inputs = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
dataset = TensorDataset(inputs)
net = torch.nn.Linear(4, 1)

def loss_of(batch):
    if (group, life, epoch) == ("1", "0", 1):
        os.kill(os.getpid(), signal.SIGKILL)
    return net(batch[0]).square().sum()

with es.Manager() as manager:
    model, optimizer = wrap(manager, net, sgd(net, lr=0.001))
    sampler = es.DistributedSampler(manager, dataset, batch_size=2)
    loader = DataLoader(dataset, batch_sampler=sampler)
    for epoch in sampler.epochs(10_000):
        for batch, in sampler.batches(loader):
            result = make_step(model, optimizer, batch)
        model.eval()
        shared = manager.evaluate(DataLoader(dataset, batch_size=7), loss_of).item()
        alone = net(inputs).square().sum().item()
        model.train()
        line = {"group": group, "life": life, "epoch": epoch, "shared": shared, "alone": alone}
        sys.stdout.write(json.dumps(line) + "\\n")
        if epoch > 1 and result.participants == 3:
            break
"""


@pytest.mark.soak
def test_a_death_in_a_shared_validation_changes_no_result_and_repeats_no_epoch(
    spawn: Spawner, tmp_path: Path
) -> None:
    options = ("--standalone", "--replica-groups", "3", "--max-restarts", "1")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, DIES_IN_A_VALIDATION))
    assert agent.wait(START_S) == 0, agent.output()
    lines = [json.loads(line) for line in agent.stdout_path.read_text().splitlines()]
    last = max(line["epoch"] for line in lines)
    epochs = {
        who: [line["epoch"] for line in lines if (line["group"], line["life"]) == who]
        for who in _LIVES
    }
    assert epochs["0", "0"] == epochs["2", "0"] == list(range(last + 1))
    assert epochs["1", "0"] == [0]
    rejoined = epochs["1", "1"]
    assert rejoined == list(range(rejoined[0], last + 1))
    assert rejoined[0] >= 2, "the epochs before its rejoin are done"
    assert "evaluating the share of group 1" in stderr_of(agent)
    for epoch in range(last + 1):
        found = [line for line in lines if line["epoch"] == epoch]
        assert len({line["shared"] for line in found}) == 1, "all groups have the same bits"
        assert found[0]["shared"] == pytest.approx(found[0]["alone"], rel=1e-5), (
            "every sample counts once"
        )


_LIVES = (("0", "0"), ("1", "0"), ("1", "1"), ("2", "0"))

VALIDATES_FOR_LONG = """
import os, sys, time
import torch
import everstep as es
from tests.support.kit.loop import make_step, sgd, wrap
from torch.utils.data import DataLoader, TensorDataset
dataset = TensorDataset(torch.ones(400, 4))
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net, sgd(net, lr=0.001))
    sampler = es.DistributedSampler(manager, dataset, batch_size=4)
    loader = DataLoader(dataset, batch_sampler=sampler)
    for epoch in sampler.epochs(2):
        for batch, in sampler.batches(loader):
            make_step(model, optimizer, batch)
        if manager.participating_rank() == 0:
            model.eval()
            until = time.monotonic() + 25.0
            while time.monotonic() < until:
                with torch.no_grad():
                    model(torch.ones(4, 4))
                time.sleep(0.2)
            model.train()
            sys.stdout.write(f"validated epoch {epoch} in life {os.environ['TORCHELASTIC_RESTART_COUNT']}\\n")
"""


@pytest.mark.soak
def test_a_group_may_validate_for_25_s_while_the_others_wait_on_another_node(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = script(tmp_path, VALIDATES_FOR_LONG)
    with es.Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        job = ("--lighthouse", lighthouse.address, "--rdzv-id", "job", "--num-replica-groups", "2")
        group = ("--replica-groups", "1", "--max-restarts", "3", "--replica-group-id")
        agents = [start_agent(spawn, tmp_path, *job, *group, name, source) for name in "ab"]
        assert [agent.wait(2 * START_S) for agent in agents] == [0, 0]
    validated = "".join(agent.stdout_path.read_text() for agent in agents)
    assert validated == "validated epoch 0 in life 0\nvalidated epoch 1 in life 0\n"
