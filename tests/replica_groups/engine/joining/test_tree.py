"""Many groups get the state from one, and none of them sends it more than twice."""

import collections
import logging
import os
import re
import signal
import threading
import types

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import everstep as es
from everstep.errors import StepInterrupted
from everstep.recovery import HttpTransport
from everstep.replica_groups.recovery.relay import ArrivingSnapshot
from everstep.state.sharded import local_of
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import said, with_a_rejoin

GROUPS = 5
WIDTH = 256
LAYERS = 3
STATE_BYTES = LAYERS * WIDTH * WIDTH * 4


def make_net(seed):
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    generator = torch.Generator().manual_seed(seed)
    for weight in net.parameters():
        nn.init.normal_(weight, std=0.05, generator=generator)
    return net


def train_until_all_are_in(manager, net, device="cpu"):
    model, optimizer = wrap(manager, net)
    while make_step(model, optimizer, torch.randn(2, WIDTH, device=device)).participants < GROUPS:
        pass
    return [local_of(weight).cpu() for weight in net.parameters()]


def states_sent(lines):
    """Return how many states each donor has sent, by the joiners' logs."""
    sent = collections.Counter()
    for donor, size in re.findall(r"recovered .* from=(\S+) .* sent=(\d+)", "\n".join(lines)):
        sent[donor] += int(size) / STATE_BYTES
    return sorted(round(states, 1) for states in sent.values())


@pytest.mark.parametrize(
    "transport", ["http", pytest.param("process_group", marks=pytest.mark.soak(release=True))]
)
@pytest.mark.parametrize(("are_equal", "expected"), [(False, [2, 2]), (True, [0, 0])])
def test_a_start_is_a_tree_and_equal_weights_do_not_travel(caplog, transport, are_equal, expected):
    def script(manager, group):
        return train_until_all_are_in(manager, make_net(0 if are_equal else group))

    caplog.set_level(logging.DEBUG, "everstep")
    assert_same_weights(run_groups(GROUPS, script, recovery_transport=transport))
    assert states_sent(caplog.messages) == expected


@pytest.mark.parametrize("reading_s", [0.0, pytest.param(5.0, marks=pytest.mark.soak)])
def test_a_resume_is_a_tree_however_long_the_checkpoint_takes(caplog, tmp_path, reading_s):
    is_read = threading.Event()

    def load(_):
        is_read.wait(reading_s)
        is_read.set()

    def script(manager, group, steps):
        manager.register_state_dict_fn("slow", load, lambda: {"value": 1})
        model, optimizer = wrap(manager, make_net(group))
        es.Checkpointer(manager, tmp_path, every_steps=100)
        batch = torch.randn(2, WIDTH)
        return [make_step(model, optimizer, batch).participants for _ in manager.steps(steps)]

    run_groups(1, script, 1)
    caplog.set_level(logging.DEBUG, "everstep")
    options = {"collective_timeout_s": reading_s / 2} if reading_s else {}
    assert run_groups(GROUPS, script, 2, **options) == [[GROUPS]] * GROUPS
    assert states_sent(caplog.messages) == [2, 2]


class Auditing(HttpTransport):
    def __reduce__(self):
        return type(self), ()

    def offer(self, snapshot, transfers):
        self.digests = list(map(snapshot.digest, range(snapshot.chunk_count)))
        super().offer(snapshot, transfers)


@pytest.mark.soak
def test_a_transport_that_reads_the_whole_state_at_its_offer_forms_no_tree():
    options = {"recovery_transport": Auditing(), "on": Processes()}
    weights, logs = zip(*run_groups(GROUPS, logged_start, **options), strict=True)
    assert_same_weights(weights)
    assert states_sent(line for lines in logs for line in lines) == [GROUPS - 1]


def collect_log():
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("everstep").addHandler(handler)
    logging.getLogger("everstep").setLevel(logging.DEBUG)
    return lines


def logged_start(manager, group, is_sharded=False, device="cpu"):
    lines = collect_log()
    net = make_net(group).to(device)
    return train_until_all_are_in(manager, fully_shard(net) if is_sharded else net, device), lines


@pytest.mark.soak
@pytest.mark.parametrize("is_sharded", [False, True])
def test_groups_of_several_ranks_send_no_more(is_sharded):
    on = Processes(ranks=2, has_process_group=is_sharded)
    weights, logs = zip(*run_groups(GROUPS, logged_start, is_sharded, on=on), strict=True)
    assert_same_weights(weights[0::2])
    assert_same_weights(weights[1::2])
    assert states_sent(line for lines in logs for line in lines) == [2, 2]


class WithMark(HttpTransport):
    def __init__(self, mark):
        super().__init__()
        self._mark = mark

    def __reduce__(self):
        return type(self), (self._mark,)


class KillsTheFirstRelay(WithMark):
    def offered(self, key, wait_s=0.0):
        snapshot = super().offered(key, wait_s)
        is_asked_for_chunks = wait_s == 0
        if (
            isinstance(snapshot, ArrivingSnapshot)
            and is_asked_for_chunks
            and not self._mark.exists()
        ):
            self._mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return snapshot


@pytest.mark.soak
@pytest.mark.parametrize(("ranks", "join"), [(1, "wait"), (1, "run_along"), (2, "run_along")])
def test_all_get_the_state_although_a_relay_dies(tmp_path, ranks, join):
    mark = tmp_path / "a relay has died"
    options = {"recovery_transport": KillsTheFirstRelay(mark), "join": join}
    results = run_groups(GROUPS, logged_start, on=Processes(ranks=ranks), **options)
    assert mark.exists()
    assert len(results) == GROUPS * ranks
    assert_same_weights([weights for weights, _ in results])


def start_together(manager, group, device="cpu"):
    lines = collect_log()
    net = make_net(group).to(device)
    model, optimizer = wrap(manager, net)
    results = []
    while not results or results[-1].participants < GROUPS:
        results.append(make_step(model, optimizer, torch.randn(2, WIDTH, device=device)))
    assert all(results)
    assert results[0].participants >= GROUPS - 1
    return [weight.cpu() for weight in net.parameters()], lines


class KillsTheLastToFinish(WithMark):
    """The joiners' first fetches get all bytes, but none ends before a joiner has died."""

    def fetch(self, transfer, arrival):
        fetch = super().fetch(transfer, arrival)
        is_aborted = threading.Event()
        fetches = (GROUPS - 1) * int(os.environ["WORLD_SIZE"])

        def run():
            fetch.run()
            with self._mark.open("ab", buffering=0) as finished:
                finished.write(b".")
                if finished.tell() == fetches:
                    os.kill(os.getpid(), signal.SIGKILL)
            is_aborted.wait()
            raise StepInterrupted("aborted")

        if self._mark.exists() and self._mark.stat().st_size == fetches:
            return fetch
        return types.SimpleNamespace(run=run, abort=is_aborted.set, report=fetch.report)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_death_in_a_tree_repeats_no_transfer_and_aborts_no_step(tmp_path, ranks):
    transport = KillsTheLastToFinish(tmp_path / "finished")
    results = run_groups(
        GROUPS, start_together, on=Processes(ranks=ranks), recovery_transport=transport
    )
    weights, logs = zip(*results, strict=True)
    assert_same_weights(weights)
    assert [states_sent(lines) for lines in logs].count([0]) == (GROUPS - 2) * ranks


@pytest.mark.soak
@pytest.mark.parametrize("uses_model_first", [False, True])
def test_many_groups_rejoin_one_at_once(caplog, uses_model_first):
    victims = range(1, 8)
    all_are_back = threading.Barrier(len(victims))

    def loop(run):
        net = make_net(run.group)
        model, optimizer = wrap(run.manager, net)
        if run.has_rejoined:
            all_are_back.wait(60)
        if run.has_rejoined and uses_model_first:
            net(run.batch(2, WIDTH))
            assert not torch.equal(net[0].weight, make_net(run.group)[0].weight)
        while run.manager.current_step() < run.end:
            run.note(make_step(model, optimizer, run.batch(2, WIDTH)))
        return net.state_dict()

    caplog.set_level(logging.DEBUG, "everstep")
    lives = with_a_rejoin(loop, groups=8, victims=victims)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])
    assert bool(said(caplog, "all donors are busy with other groups")) == uses_model_first
    assert len(said(caplog, "fetching the weights from=0#", logging.DEBUG)) < len(victims)
