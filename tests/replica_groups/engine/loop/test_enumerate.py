"""With `manager.enumerate()`, a group rejoins within the epoch, at the batch of the others."""

import collections
import time

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import everstep as es
from everstep.replica_groups.engine.loop import batch_loop
from everstep.replica_groups.engine.loop.batch_loop import STATE_EVERY_BATCHES
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import said

# No test gets this far. Each ends a few steps after the rejoin.
BATCHES = 100_000


class Numbers(Dataset):
    """Sample n is the number n."""

    def __init__(self):
        self.read = []

    def __len__(self):
        return 2 * BATCHES

    def __getitem__(self, index):
        self.read.append(index)
        return torch.tensor([float(index)])


def with_sampler(numbers, group):
    return DataLoader(numbers, sampler=DistributedSampler(numbers, num_replicas=2, rank=group))


def generator(numbers, group):
    yield from with_sampler(numbers, group)


class Stream:
    """Only its state knows where it is."""

    def __init__(self, numbers, group):
        self._numbers = numbers
        self._next = group

    def __iter__(self):
        while True:
            self._next += 2
            yield self._numbers[self._next - 2][None]

    def state_dict(self):
        return {"next": self._next}

    def load_state_dict(self, state):
        self._next = state["next"]


class Job:
    """Group 0 dies in the second and last epoch, which the first has only three batches of."""

    def __init__(self, make_loader=with_sampler, dies_at=7, accumulates=1, **options):
        self._make_loader = make_loader
        self._dies_at = dies_at
        self._accumulates = accumulates
        self.has_died = False
        self.numbers = {}
        # For each life, the index and the sample of each batch of the last epoch.
        self.batches = collections.defaultdict(list)
        self.results = run_groups(2, self._script, **options)

    def _script(self, manager, group):
        life = "rejoined" if group == 0 and self.has_died else group
        numbers = self.numbers[life] = Numbers()
        net = torch.nn.Linear(1, 1)
        model, optimizer = wrap(manager, net)
        counts = {"epochs": 0, "steps": 0, "together": 0}
        manager.register_state_dict_fn("counts", counts.update, lambda: counts)
        for epoch in manager.epochs(2):
            counts["epochs"] += int(manager.allreduce(torch.ones(1), "max").wait() or 1)
            for i, x in manager.enumerate(self._make_loader(numbers, group)):
                if epoch == 1:
                    self.batches[life].append((i, int(x)))
                if (life, epoch, i) == (0, 1, self._dies_at):
                    self.has_died = True
                    raise Crash
                model(x / BATCHES).square().mean().backward()
                if (i + 1) % self._accumulates:
                    continue
                result = optimizer.step()
                optimizer.zero_grad()
                counts["steps"] += bool(result)
                is_together = epoch == 1 and i > self._dies_at and result.participants == 2
                counts["together"] += is_together
                if epoch == 0 or counts["together"] == 3:
                    break
        return net.state_dict(), counts | {"job": manager.current_step()}

    def assert_rejoined_in_place(self):
        assert_same_weights([weights for weights, _ in self.results])
        counts = self.results[0][1]
        assert counts == self.results[1][1]
        assert (counts["epochs"], counts["steps"]) == (2, counts["job"])
        rejoined = self.batches["rejoined"]
        assert [i for i, _ in rejoined] == [i for i, _ in self.batches[1][rejoined[0][0] :]]
        undisturbed = zip(range(rejoined[-1][0] + 1), self._make_loader(Numbers(), 0), strict=False)
        assert rejoined == [(i, int(x)) for i, x in undisturbed][rejoined[0][0] :]


def test_a_group_rejoins_in_the_last_epoch_and_reads_no_skipped_sample():
    job = Job()
    job.assert_rejoined_in_place()
    assert job.numbers["rejoined"].read == [x for _, x in job.batches["rejoined"]]


def test_a_group_enters_at_the_first_batch_of_a_step():
    job = Job(accumulates=3)
    job.assert_rejoined_in_place()
    assert job.batches["rejoined"][0][0] % 3 == 0


def test_any_other_iterable_is_read_forward():
    Job(generator).assert_rejoined_in_place()


def test_a_loader_with_a_state_is_loaded_with_that_of_the_dead_rank():
    job = Job(Stream, dies_at=2 * STATE_EVERY_BATCHES + 3)
    job.assert_rejoined_in_place()
    # The first few batches are read to try the state.
    assert min(n for n in job.numbers["rejoined"].read if n > 6) == 2 * (2 * STATE_EVERY_BATCHES)


def test_with_min_replicas_the_others_wait_and_continue_with_the_same_epoch():
    job = Job(min_replicas=2)
    job.assert_rejoined_in_place()
    assert job.batches["rejoined"][0][0] == 8


@pytest.mark.soak
def test_the_others_train_while_a_group_reads_a_long_way_forward():
    steps_seen = []
    others = {}

    def slow(numbers, group):
        for batch in generator(numbers, group):
            if group == 1:
                others["batches"] = len(numbers.read)
                time.sleep(batch_loop.SLOW_AFTER_S / 50)
            elif numbers is not others.setdefault("first life", numbers):
                steps_seen.append(others["batches"])
                time.sleep(batch_loop.SLOW_AFTER_S / 200)
            yield batch

    job = Job(slow, dies_at=80)
    assert steps_seen[75] - steps_seen[0] >= 5
    job.assert_rejoined_in_place()


def test_it_may_be_the_only_loop_and_has_its_loaders_length():
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        batches = manager.enumerate(DataLoader(torch.ones(3, 1)), start=1)
        assert len(batches) == 3
        assert [i for i, x in batches if make_step(model, optimizer, x)] == [1, 2, 3]
        with pytest.raises(es.ConfigError, match="must be inside"):
            list(batches)


def test_a_prefetcher_around_it_is_told_to_go_inside(caplog):
    def prefetched(batches):
        batches = iter(batches)
        current = next(batches)
        for following in batches:
            yield current
            current = following
        yield current

    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        for _, x in prefetched(manager.enumerate(DataLoader(torch.ones(3, 1)))):
            make_step(model, optimizer, x)
    assert len(said(caplog, "Put the prefetcher inside")) == 1


@pytest.mark.parametrize(
    ("epochs", "words"), [(1, "this is the last epoch"), (2, "the next epoch")]
)
def test_a_script_without_it_is_told_the_line_when_a_group_is_lost(epochs, words, caplog):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        for _ in manager.epochs(epochs):
            for step in range(4):
                if (group, step) == (1, 2):
                    return
                make_step(model, optimizer, torch.ones(1))

    run_groups(2, script)
    (warning,) = said(caplog, "manager.enumerate(loader)")
    assert words in warning


@pytest.mark.parametrize("leaves_gradients", [True, False])
def test_a_loop_that_always_leaves_gradients_over_is_told_that_no_group_can_join(
    leaves_gradients, caplog
):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        for _ in manager.epochs(1):
            for i, x in manager.enumerate(torch.ones(6, 1, 1)):
                model(x).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                if leaves_gradients or i == 2:
                    model(x).sum().backward()

    run_groups(2, script)
    assert caplog.text.count("gradients left over") == leaves_gradients
