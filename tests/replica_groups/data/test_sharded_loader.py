"""Data that streams: every batch of every shard counts once, whoever reads it, dies, comes back, or joins."""

import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import everstep as es
from everstep.errors import ConfigError
from everstep.state.packing import pack, unpack
from tests.support.kit.agents import script, start_agent
from tests.support.kit.counting import Counting
from tests.support.kit.groups import run_groups
from tests.support.processes import Spawner

SHARDS = [range(0, 23), range(23, 23), range(23, 61), range(61, 62), range(62, 80), range(80, 110)]
SAMPLES = 110


def soak(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.soak)


class Numbers(IterableDataset[int]):
    def __init__(self, shard: range) -> None:
        self._shard = shard

    def __iter__(self) -> Iterator[int]:
        return iter(self._shard)


def data_loader(shard: range) -> Iterable[torch.Tensor]:
    return DataLoader(Numbers(shard), batch_size=2)


def with_a_length(shard: range) -> Iterable[torch.Tensor]:
    return DataLoader(shard, batch_size=2)  # type: ignore[arg-type]


class Stateful:
    """A loader with a state: it resumes after the last batch that it gave."""

    def __init__(self, shard: range) -> None:
        self._shard = shard
        self._position = 0
        self.read = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while self._position < len(self._shard):
            self._position += 2
            self.read += 1
            yield torch.tensor(self._shard[self._position - 2 : self._position])

    def state_dict(self) -> dict[str, Any]:
        return {"position": self._position, "seeds": (1, torch.ones(2))}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state["seeds"][1].tolist() == [1.0, 1.0]
        self._position = state["position"]


class Shuffled(Stateful):
    """Its state lacks the buffer that it shuffles in: it resumes elsewhere. So does `datasets` with a shuffle."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        random, buffer = Random(0), list[int]()
        while self._position < len(self._shard) or buffer:
            while self._position < len(self._shard) and len(buffer) < 8:
                buffer.append(self._shard[self._position])
                self._position += 1
            random.shuffle(buffer)
            self.read += 1
            yield torch.tensor([buffer.pop() for _ in range(min(2, len(buffer)))])


class OftenKept(es.ShardedLoader[range]):
    STATE_EVERY = 3


KINDS: list[Callable[[range], Iterable[torch.Tensor]]] = [data_loader, with_a_length, Stateful]


@pytest.mark.parametrize("kind", KINDS)
def test_a_script_alone_gets_every_batch_once_and_those_of_an_aborted_step_again(kind: Any) -> None:
    with es.Manager() as manager:
        script = Counting(manager, SAMPLES)
        for number, batch in enumerate(es.ShardedLoader(manager, SHARDS, kind)):
            if number % 5 == 3:
                manager.report_error(ValueError("a bad batch"))
            script.step([batch])
        assert script.counts == [1.0] * SAMPLES
        assert manager.current_step() == sum(-(-len(shard) // 2) for shard in SHARDS), (
            "no step without a batch"
        )


@pytest.mark.parametrize(
    ("groups", "batches_per_step"), [soak(2, None), (5, 3), soak(3, 4), soak(7, None), soak(7, 4)]
)
def test_groups_share_the_shards_and_end_after_the_same_step(
    groups: int, batches_per_step: int | None
) -> None:
    def run(manager: es.Manager, _: int) -> tuple[int, list[float]]:
        script = Counting(manager, SAMPLES)
        for batches in es.ShardedLoader(
            manager, SHARDS, data_loader, batches_per_step=batches_per_step
        ).steps():
            script.step(batches)
        return manager.current_step(), script.counts

    results = run_groups(groups, run)
    assert len({steps for steps, _ in results}) == 1
    assert [counts for _, counts in results] == [[1.0] * SAMPLES] * groups


@pytest.mark.parametrize(
    ("kind", "batches_per_step"),
    [
        (Shuffled, None),
        (with_a_length, 4),
        soak(Stateful, None),
        soak(Shuffled, 4),
        soak(Stateful, 4),
        soak(data_loader, 4),
        soak(data_loader, None),
    ],
)
def test_every_sample_counts_once_while_groups_die_and_rejoin(
    kind: Any, batches_per_step: int | None
) -> None:
    deaths = {1: [4, 9], 2: [6]}  # of each group, in the step after

    def run(manager: es.Manager, group: int) -> list[float]:
        script = Counting(manager, SAMPLES, deaths.get(group))
        for batches in OftenKept(manager, SHARDS, kind, batches_per_step=batches_per_step).steps():
            script.step(batches)
        return script.counts

    assert all(counts == [1.0] * SAMPLES for counts in run_groups(3, run))
    assert len(deaths[1]) < 2, "it may have come back too late for its second"
    assert not deaths[2]


def test_a_job_that_resumes_reads_again_only_what_came_after_the_last_state(tmp_path: Path) -> None:
    opened: list[Stateful] = []

    def open_shard(shard: range) -> Stateful:
        opened.append(Stateful(shard))
        return opened[-1]

    for steps in (42, 50):
        with es.Manager() as manager:
            script = Counting(manager, 100)
            loader = OftenKept(manager, [range(100)], open_shard)
            es.Checkpointer(manager, tmp_path)
            for batch in loader:
                if script.step([batch]).step == steps:
                    break
        assert script.counts == [1.0] * 2 * steps + [0.0] * 2 * (50 - steps)
    first, second = opened
    assert second.read <= 8 + 2 * OftenKept.STATE_EVERY < first.read


def test_whoever_resumes_from_a_checkpoint_reads_the_shards_of_the_dead_from_the_first_step_on() -> (
    None
):
    with es.Manager() as manager:
        script = Counting(manager, 8)
        loader = es.ShardedLoader(manager, [range(8)], data_loader)
        loader.load_state_dict(
            loader.state_dict() | {"next": 1, "begun": [[0, 1]], "readers": [["0#7", 0]]}
        )
        for batch in loader:
            script.step([batch])
        assert script.sizes == [2, 2, 2]


def test_the_state_of_a_loader_travels_as_it_is_and_what_cannot_is_named() -> None:
    numpy = pytest.importorskip("numpy")
    state: dict[Any, Any] = {
        "a": (1, [2.5, None, True], b"x"),
        3: 1 << 80,
        "t": torch.arange(6, dtype=torch.int16).view(2, 3),
    }
    found = unpack(pack(state | {"n": numpy.arange(3, dtype="u4"), "e": torch.empty(0)}))
    assert found["a"] == state["a"]
    assert found[3] == 1 << 80
    assert torch.equal(found["t"], state["t"])
    assert found["n"].dtype == "u4"
    assert found["n"].tolist() == [0, 1, 2]
    assert found["e"].shape == (0,)
    with pytest.raises(ConfigError, match="is a Stateful; only dict, list"):
        pack({"loader": Stateful(range(2))})


def test_what_a_script_gets_wrong_is_said_at_once() -> None:
    with es.Manager() as manager:
        for shards, open_shard, options, named in (
            ([], data_loader, {}, "the list of shards is empty"),
            (
                SHARDS,
                Numbers(range(2)),
                {},
                "open_shard must be a function of a shard, not a Numbers",
            ),
            (SHARDS, data_loader, {"batches_per_step": 0}, "batches_per_step"),
        ):
            with pytest.raises(ConfigError, match=named):
                es.ShardedLoader(manager, shards, open_shard, **options)  # type: ignore[arg-type]
        loader = es.ShardedLoader(manager, SHARDS, data_loader, batches_per_step=2)
        with pytest.raises(ConfigError, match=r"iterate over loader\.steps\(\)"):
            iter(loader)
        script = Counting(manager, SAMPLES)
        for batches in loader.steps():
            with pytest.raises(ConfigError, match="before you take the next one"):
                script.step(list(batches))
            break


def sampled(manager: es.Manager) -> Callable[[], Iterable[torch.Tensor]]:
    numbers: Any = range(48)
    sampler = es.DistributedSampler(manager, numbers, batch_size=4)
    source = DataLoader(numbers, batch_sampler=sampler)
    return lambda: sampler.batches(source)


def sharded(manager: es.Manager) -> Callable[[], Iterable[torch.Tensor]]:
    loader = es.ShardedLoader(manager, [range(48)], data_loader)
    return lambda: loader


@pytest.mark.parametrize("make", [sampled, sharded])
def test_a_batch_with_which_the_script_leaves_the_loop_is_given_again(
    make: Callable[[es.Manager], Callable[[], Iterable[torch.Tensor]]],
) -> None:
    with es.Manager() as manager:
        script, batches = Counting(manager, 48), make(manager)
        for batches_max in (3, 2, 100):
            for number, batch in enumerate(batches()):
                if number == batches_max:
                    break
                script.step([batch])
        assert script.counts == [1.0] * 48


@pytest.mark.parametrize("make", [sampled, sharded])
def test_a_batch_that_is_drawn_between_the_backward_pass_and_the_step_counts_with_the_next(
    make: Callable[[es.Manager], Callable[[], Iterable[torch.Tensor]]],
) -> None:
    with es.Manager() as manager:
        script = Counting(manager, 48)
        batches = iter(make(manager)())
        ahead: torch.Tensor | None = next(batches)

        def train(batch: torch.Tensor) -> Iterator[torch.Tensor]:
            nonlocal ahead
            yield batch
            ahead = next(batches, None)

        while ahead is not None:
            script.step(train(ahead))
        assert script.counts == [1.0] * 48


@pytest.mark.parametrize("make", [sampled, sharded])
def test_a_script_that_begins_a_loop_for_each_batch_gets_all(
    make: Callable[[es.Manager], Callable[[], Iterable[torch.Tensor]]],
) -> None:
    with es.Manager() as manager:
        script, batches = Counting(manager, 48), make(manager)
        while sum(script.counts) < 48:
            script.step([next(iter(batches()))])
        assert script.counts == [1.0] * 48


@pytest.mark.parametrize("makes", ["sampler", "loader"])
def test_a_step_that_a_grad_scaler_skips_is_as_large_as_any_and_so_is_the_next(makes: str) -> None:
    numbers: Any = range(60)

    def run(manager: es.Manager, _: int) -> tuple[list[float], list[int]]:
        script = Counting(manager, 60)
        if makes == "sampler":
            sampler = es.DistributedSampler(manager, numbers, batch_size=2, global_batch_size=6)
            steps = sampler.steps(DataLoader(numbers, batch_sampler=sampler))
        else:
            shards = [numbers[start::5] for start in range(5)]
            steps = es.ShardedLoader(manager, shards, data_loader, batches_per_step=3).steps()
        for number, batches in enumerate(steps):
            if number in (2, 3, 6):
                script.optimizer.zero_grad()
                for batch in batches:
                    script.model(torch.nn.functional.one_hot(batch, 60).float()).sum().backward()
            else:
                script.step(batches)
        return script.counts, script.sizes

    (counts, sizes), other = run_groups(2, run)
    assert (counts, sizes) == other
    assert sizes == [6] * 7
    assert sorted(counts) == [0.0] * 18 + [1.0] * 42


GROUPS_OF_TWO_RANKS = """
import json, os, signal, sys
import everstep as es
import torch
from torch.utils.data import DataLoader
from tests.support.kit.counting import Counting
group, life, rank = (os.environ[name] for name in ("REPLICA_GROUP_ID", "TORCHELASTIC_RESTART_COUNT", "RANK"))
numbers = range(160)

with es.Manager() as manager:
    script = Counting(manager, len(numbers), [5] if (group, life, rank) == ("1", "0", "1") else None)
    script.die = lambda: os.kill(os.getpid(), signal.SIGKILL)
    if sys.argv[1] == "shards":
        shards = [numbers[start::5] for start in range(5)]
        loader = es.ShardedLoader(manager, shards, lambda it: DataLoader(it, batch_size=2), batches_per_step=6)
        for batches in loader.steps():
            script.step(batches)
    else:
        sampler = es.DistributedSampler(manager, numbers, batch_size=2, global_batch_size=16)
        loader = DataLoader(numbers, batch_sampler=sampler)
        for epoch in sampler.epochs(1):
            for batches in sampler.steps(loader):
                script.step(batches)
    sys.stdout.write(json.dumps({"group": group, "rank": rank, "counts": script.counts}) + "\\n")
"""


@pytest.mark.soak
@pytest.mark.parametrize("source", ["shards", "sampler"])
def test_every_sample_counts_once_on_one_rank_of_a_group(
    spawn: Spawner, tmp_path: Path, source: str
) -> None:
    options = (
        "--standalone",
        "--replica-groups",
        "2",
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "1",
    )
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, GROUPS_OF_TWO_RANKS), source)
    assert agent.wait(90.0) == 0, agent.output()
    lines = [json.loads(line) for line in agent.stdout_path.read_text().splitlines()]
    one, other = (line["counts"] for line in lines if line["group"] == "0")
    assert one == other == [1.0] * 160, agent.output()
