"""A group that rejoins gets its own batches from any loader, or else joins in the next epoch."""

import collections
import threading
import time

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.replica_groups.engine.loop.batch_loop import SLOW_AFTER_S, STATE_EVERY_BATCHES
from tests.replica_groups.generated_scripts.loaders import OwnDataLoader, ShuffledStream
from tests.support.kit.groups import DEADLINE_S, Crash, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import said
from tests.support.waiting import wait_until

BATCHES = [torch.tensor([float(number)]) for number in range(STATE_EVERY_BATCHES + 20)]
DIES_AT = STATE_EVERY_BATCHES + 5


def stream_without_buffer(_job):
    return ShuffledStream(BATCHES, saves_buffer=False)


class Stuck(ShuffledStream):
    """Once it has loaded a state, it keeps going back to that."""

    def __init__(self, _job):
        super().__init__(BATCHES, saves_buffer=False)
        self._first_loaded = None

    def __len__(self):
        return len(BATCHES)

    def load_state_dict(self, state):
        self._first_loaded = self._first_loaded or state
        super().load_state_dict(self._first_loaded)


def within_logger(job):
    """It fails if the script has not trained on a batch, as a meter does that is still empty."""
    for batch in BATCHES:
        job.meters[threading.current_thread()] = 0
        yield batch
        _ = 1 / job.meters[threading.current_thread()]


class Job:
    """Group 1 dies in epoch 0, and the other waits until it is `ready_in` an epoch to continue."""

    def __init__(
        self,
        make_loader,
        *,
        ready_in,
        is_slow=False,
        prepares=True,
        before_loop=None,
        falls_back=False,
    ):
        self._falls_back = falls_back
        self._make_loader = make_loader
        self._ready_in = ready_in
        self._is_slow = is_slow
        self._prepares = prepares
        self._before_loop = before_loop
        self._is_in_epoch = threading.Event()
        self.starts = 0
        self.meters = {}
        # For each life, the epoch, the index and the batch of each step that has committed.
        self.trained = collections.defaultdict(list)
        # The epoch and the index of each iteration of the group that rejoins.
        self.iterations = []
        self.results = run_groups(2, self._restarting)

    def _restarting(self, manager, group):
        try:
            return self._script(manager, group)
        except es.GroupFailed as error:
            manager.__exit__(type(error), error, None)
            raise Crash from error

    def _script(self, manager, group):
        self.starts += group
        life = "rejoined" if group == 1 and self.starts > 1 else group
        net = torch.nn.Linear(1, 1)
        model, optimizer = wrap(manager, net)
        counts = {"steps": 0, "epochs": 0}
        manager.register("counts", counts)
        kept = self._before_loop and self._before_loop(life)
        if life == "rejoined" and self._prepares and self.starts == 2:
            participant = manager._engine.participant
            wait_until(lambda: participant.ask_for_job().loop.slow_call, DEADLINE_S)
        for epoch in manager.epochs(3):
            if life == "rejoined":
                self._is_in_epoch.set()
            for i, x in manager.enumerate(kept or self._make_loader(self)):
                if life == "rejoined":
                    self.iterations.append((epoch, i))
                if (life, i) == (1, DIES_AT):
                    raise Crash
                if make_step(model, optimizer, x / len(BATCHES)):
                    self.trained[life].append((epoch, i, int(x)))
                    counts["steps"] += 1
                self.meters[threading.current_thread()] = 1
                if life == 0:
                    self._await_other(manager, epoch, i)
            counts["epochs"] += 1
        return net.state_dict(), counts

    def _await_other(self, manager, epoch, i):
        if (epoch, i) == (0, 1) and self._is_slow:
            time.sleep(SLOW_AFTER_S)
        if (epoch, i) == (0, DIES_AT + 2) and self._prepares:
            assert self._is_in_epoch.wait(DEADLINE_S)
        replica = manager._engine.participant.session.runtime.replica
        if self._falls_back and (epoch, i) == (self._ready_in - 1, len(BATCHES) - 3):
            wait_until(lambda: replica.does_proposal_await_epoch, DEADLINE_S)
        first_try = (self._ready_in, 2 if self._ready_in else DIES_AT + 2)
        if self._falls_back:
            first_try = None if self._prepares else (0, DIES_AT + 2)
        if (epoch, i) == first_try:
            wait_until(
                lambda: replica.does_proposal_await_boundary or len(replica.quorum.members) > 1,
                DEADLINE_S,
            )

    def assert_rejoined(self):
        assert self.starts == 2 + self._falls_back
        assert_same_weights([weights for weights, _ in self.results])
        assert [counts for _, counts in self.results] == [{"steps": 210, "epochs": 3}] * 2
        rejoined = self.trained["rejoined"]
        assert rejoined == self.trained[0][-len(rejoined) :]
        assert rejoined[0][0] == self._ready_in
        assert self.iterations == [(epoch, i) for epoch, i, _ in rejoined]
        assert (rejoined[0][1] == 0) == self._falls_back


@pytest.mark.parametrize("prepares", [True, False])
def test_a_stream_whose_state_lacks_its_buffer_is_read_from_its_beginning(prepares):
    Job(stream_without_buffer, ready_in=0, prepares=prepares).assert_rejoined()


def test_a_loader_that_cannot_be_brought_there_joins_in_the_next_epoch(caplog):
    Job(Stuck, ready_in=1, falls_back=True).assert_rejoined()
    assert len(said(caplog, "is waiting for the start of the next epoch")) == 1


def test_a_generator_is_read_forward_without_the_loops_body():
    Job(lambda _: (it for it in BATCHES), ready_in=0, prepares=False).assert_rejoined()


@pytest.mark.parametrize("is_slow", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_logger_within_the_call_waits_for_the_next_epoch_and_is_told_where_it_belongs(
    is_slow, caplog
):
    Job(
        within_logger, ready_in=1, is_slow=is_slow, prepares=is_slow, falls_back=True
    ).assert_rejoined()
    (warning,) = said(caplog, "is waiting for the start of the next epoch")
    assert "ZeroDivisionError" in warning
    assert "around the call" in warning


@pytest.mark.soak
def test_a_loader_that_is_slower_than_the_job_joins_in_the_next_epoch(caplog):
    class Slow(OwnDataLoader):
        def __init__(self, job):
            super().__init__(BATCHES, batch_size=None)
            self._job = job
            self._is_behind = job.starts > 1 and len(job.trained[0]) < len(BATCHES)

        def __iter__(self):
            for index, batch in enumerate(super().__iter__()):
                if self._is_behind and index == 3:
                    wait_until(lambda: len(self._job.trained[0]) > len(BATCHES) + 2, DEADLINE_S)
                    time.sleep(SLOW_AFTER_S)
                yield batch

    Job(Slow, ready_in=2, is_slow=True, falls_back=True).assert_rejoined()
    assert len(said(caplog, "because the epoch ended before the loader")) == 1


def test_a_resume_that_fails_on_its_way_says_where_loggers_belong(tmp_path, caplog):
    def train():
        job = collections.namedtuple("Job", "meters")({})
        with es.Manager() as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
            es.Checkpointer(manager, tmp_path)
            for i, x in manager.enumerate(within_logger(job)):
                make_step(model, optimizer, x)
                job.meters[threading.current_thread()] = 1
                if i == 3:
                    manager.drain()

    with pytest.raises(es.GroupDrained):
        train()
    with pytest.raises(ZeroDivisionError):
        train()
    assert said(caplog, "around the call")


def test_a_stream_with_random_contents_resumes_by_its_state_and_says_so(tmp_path, caplog):
    class Augmented(ShuffledStream):
        def __iter__(self):
            for batch in super().__iter__():
                read.append(batch)
                yield batch + torch.rand(1) / 2

    def train():
        with es.Manager() as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
            es.Checkpointer(manager, tmp_path)
            for i, x in manager.enumerate(Augmented(BATCHES, saves_buffer=True)):
                make_step(model, optimizer, x / len(BATCHES))
                trained.append(int(x))
                if i == DIES_AT:
                    manager.drain()

    read, trained = [], []
    with pytest.raises(es.GroupDrained):
        train()
    train()
    assert trained == [int(it) for it in ShuffledStream(BATCHES, saves_buffer=True)]
    # The trial of the state takes three reads. Reading from the start would take over 50.
    assert len(read) < len(BATCHES) + 13
    assert said(caplog, "cannot be checked")


@pytest.mark.extra
@pytest.mark.parametrize("ready_in", [0, 1])
def test_a_state_that_the_script_has_loaded_into_torchdatas_loader_does_not_outlast_a_rejoin(
    ready_in,
):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def load_own_checkpoint(life):
        earlier = StatefulDataLoader(BATCHES, batch_size=None)
        list(zip(range(30), earlier, strict=False))
        loader = StatefulDataLoader(BATCHES, batch_size=None)
        if life == "rejoined":
            loader.load_state_dict(earlier.state_dict())
            wait_until(lambda: len(trained) > ready_in * len(BATCHES), DEADLINE_S)
        return loader

    class Watched(Job):
        def _await_other(self, manager, epoch, i):
            trained.append(i)
            super()._await_other(manager, epoch, i)

    trained = []
    Watched(
        None, ready_in=ready_in, prepares=False, before_loop=load_own_checkpoint
    ).assert_rejoined()


class Sleepy(torch.utils.data.Dataset):
    """Its first worker is the slower one."""

    def __len__(self):
        return 16

    def __getitem__(self, index):
        if torch.utils.data.get_worker_info().id == 0:
            time.sleep(0.02)
        return torch.tensor([float(index)])


def test_a_sampler_gets_its_batches_in_order_from_a_loader_that_would_not_keep_it(caplog):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        sampler = es.DistributedSampler(manager, Sleepy(), batch_size=1, shuffle=False)
        loader = DataLoader(Sleepy(), batch_sampler=sampler, num_workers=2, in_order=False)
        seen = [int(x) for x in sampler.batches(loader) if make_step(model, optimizer, x / 16)]
    assert seen == list(range(16))
    assert not loader.in_order
    assert said(caplog, "in_order=False")
