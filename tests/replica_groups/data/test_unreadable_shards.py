"""A stream loses only what is broken, and nobody waits for another group's seek or failed read."""

import contextlib
import http.server
import threading
import urllib.error
import urllib.request
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.core.batches import read_trial
from tests.replica_groups.engine.suspects.spoilt import Numbers
from tests.support.kit.counting import Counting
from tests.support.kit.groups import DEADLINE_S, Processes, run_groups

SHARD = 20
SAMPLES = 6 * SHARD
FIRSTS = range(0, SAMPLES, SHARD)


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def stream_of(read):
    def open_shard(first):
        for start in range(first, first + SHARD, 2):
            read(start)
            read(start + 1)
            yield torch.tensor([start, start + 1])

    return open_shard


def indexed(read):
    return lambda first: DataLoader(Numbers(range(first, first + SHARD), read), batch_size=2)


def train(manager, _, open_shard, batches_per_step=None, shards=FIRSTS, **options):
    script = Counting(manager, SAMPLES)
    loader = es.ShardedLoader(
        manager, shards, open_shard, batches_per_step=batches_per_step, **options
    )
    for batches in loader.steps():
        script.step(batches)
    return script, loader


def untrained(script):
    assert set(script.counts) <= {0.0, 1.0}, "a sample was trained on twice"
    return [index for index, count in enumerate(script.counts) if not count]


@contextlib.contextmanager
def server(is_down):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(502 if is_down(int(self.path[1:])) else 200)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        yield lambda index: opener.open(f"http://127.0.0.1:{running.server_port}/{index}").close()
        running.shutdown()


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("groups", "kind", "batches_per_step"),
    [(2, stream_of, None), soak(1, stream_of, None), soak(3, indexed, 6), soak(3, stream_of, 6)],
)
def test_an_outage_of_the_server_ends_nobody_and_costs_no_sample(groups, kind, batches_per_step):
    refused = []

    def is_down(index):
        if (refused or index == 9) and len(refused) < 40:
            refused.append(index)
            return True
        return False

    with server(is_down) as read:
        results = run_groups(groups, train, kind(read), batches_per_step)
    assert len(refused) == 40
    for script, loader in results:
        assert (untrained(script), loader.skipped) == ([], [])
        assert all(script.sizes), "no step commits without a batch"


@pytest.mark.soak
def test_after_an_outage_no_group_trains_alone_while_another_pauses_between_its_attempts():
    failures = Counter()

    def train_through_outage(manager, group):
        def read(index):
            is_down = bool(failures[group]) or index % SHARD == 5
            # Group 0 finds the outage over just after group 1 has begun a pause of seconds.
            if is_down and min(failures[0], failures[1] - 1) < 14 and not failures["over"]:
                failures[group] += 1
                raise ConnectionError
            if is_down and group == 1 and not failures["over"]:
                raise ConnectionError
            failures["over"] |= is_down

        script, _ = train(manager, group, stream_of(read))
        return script

    script, _ = run_groups(2, train_through_outage)
    assert untrained(script) == []
    assert script.sizes.count(2) < 10, "so many steps had only one group's batch"


@pytest.mark.soak
def test_aborts_for_lack_of_data_do_not_end_the_job():
    aborts = []

    def read(index):
        if (aborts or index == 9) and len(aborts) < 60:
            raise ValueError("the answer is no JSON")

    with es.Manager() as manager:
        script = Counting(manager, SAMPLES)
        for batch in es.ShardedLoader(manager, FIRSTS, stream_of(read), name="stream"):
            aborts += [] if script.step([batch]) else [manager.current_step()]
    assert len(aborts) >= 60
    assert untrained(script) == []


def test_a_shard_whose_own_server_is_down_is_read_later(caplog):
    last_shard_is_read = threading.Event()

    def is_down(index):
        if index == SAMPLES - 1:
            last_shard_is_read.set()
        return index == 9 and not last_shard_is_read.is_set()

    with server(is_down) as read:
        ((script, loader),) = run_groups(1, train, stream_of(read))
    assert (untrained(script), loader.skipped) == ([], [])
    assert "postponed: batch 4 of shard 0" in caplog.text


def truncated(index):
    if index == 49:
        raise OSError("image file is truncated")


@pytest.mark.parametrize(
    ("groups", "kind", "batches_per_step", "lost"),
    [
        (2, stream_of, None, range(48, 60)),
        pytest.param(1, indexed, 3, range(48, 50), marks=pytest.mark.soak(release=True)),
        soak(3, stream_of, 7, range(48, 60)),
        soak(3, indexed, None, range(48, 50)),
    ],
)
def test_a_broken_sample_costs_its_batch_or_the_rest_of_its_file_which_the_log_names(
    groups, kind, batches_per_step, lost, caplog
):
    files = {f"part-{first}.tar": first for first in FIRSTS}

    def open_file(name):
        return kind(truncated)(files[name])

    for script, loader in run_groups(groups, train, open_file, batches_per_step, [*files]):
        assert untrained(script) == list(lost)
        assert [(it.shard, it.batch) for it in loader.skipped] == [(2, 4)]
    (line,) = [it for it in caplog.messages if "skipped at step" in it]
    assert "batch 4 of shard 2 (part-40.tar)" in line
    assert "image file is truncated" in line
    assert ("the rest of that shard" in line) == (kind is stream_of)


@pytest.mark.soak
def test_a_first_file_that_is_missing_costs_only_that_file(tmp_path):
    for first in FIRSTS[1:]:
        torch.save(torch.arange(first, first + SHARD), tmp_path / str(first))
    ((script, _),) = run_groups(1, train, lambda first: torch.load(tmp_path / str(first)).split(2))
    assert untrained(script) == list(range(SHARD))


def test_a_loader_that_can_read_nothing_gives_the_script_its_error_at_once():
    with es.Manager() as manager, pytest.raises(KeyError, match="jpg"):
        train(manager, 0, lambda _: {}["jpg"])


def test_an_outage_without_end_gives_the_script_its_error():
    failures = []

    def read(index):
        if failures or index == 9:
            failures.append(index)
            raise ConnectionError("no route")

    with es.Manager() as manager, pytest.raises(ConnectionError):
        train(manager, 0, stream_of(read), outage_timeout_s=0.1)


@pytest.mark.soak
def test_with_max_skips_0_a_broken_file_stops_the_job():
    with pytest.raises(es.CannotTrain, match=r"max_skips=0.*batch 4 of shard 2"):
        run_groups(2, train, stream_of(truncated), max_skips=0)


def test_a_loader_that_cannot_load_its_state_is_not_taken_for_broken_data():
    class Refusing:
        def __init__(self, first):
            self._batches = stream_of(int)(first)

        def __iter__(self):
            return self._batches

        def state_dict(self):
            return {}

        def load_state_dict(self, _):
            raise KeyError("a key of another version")

    class OftenKept(es.ShardedLoader):
        STATE_EVERY = 2

    with es.Manager() as manager:
        script = Counting(manager, SAMPLES)
        first = OftenKept(manager, FIRSTS, Refusing, name="stream")
        for batch in first:
            if script.step([batch]).step == 5:
                break
        second = OftenKept(manager, FIRSTS, Refusing, name="stream")
        second.load_state_dict(first.state_dict())
        for batch in second:
            script.step([batch])
    assert untrained(script) == []


@pytest.mark.parametrize(
    ("join", "batches_per_step"), [("run_along", None), soak("wait", None), soak("run_along", 2)]
)
def test_the_others_train_on_while_a_rejoining_group_seeks_and_it_seeks_once(
    join, batches_per_step
):
    """The seek ends only once the other group has made 30 steps since it began."""
    length = 4000
    deaths = {1: [10]}
    reads = Counter()
    steps_during_seek = []
    has_trained_on = threading.Event()

    def open_shard(first):
        for index in range(first, first + length):
            reads[index] += 1
            if index == length + 5 and reads[index] > 1:
                assert has_trained_on.wait(DEADLINE_S)
            yield torch.tensor([index])

    def run(manager, group):
        script = Counting(manager, 2 * length, deaths.get(group))
        loader = es.ShardedLoader(
            manager, [0, length], open_shard, batches_per_step=batches_per_step
        )
        for batches in loader.steps():
            if script.step(batches) and group == 0 and reads[length + 5] > 1:
                steps_during_seek.append(script.sizes[-1])
                if len(steps_during_seek) == 30:
                    has_trained_on.set()
            is_exact = not is_catching_up(manager)
            if is_exact and script.counts[length + 40]:
                return script.counts
        raise AssertionError("the group has not come back")

    def is_catching_up(manager):
        return manager.participating_rank() is None

    for counts in run_groups(2, run, join=join):
        assert counts[length : length + 41] == [1.0] * 41
        assert max(counts) == 1.0
    assert reads[length + 5] == 2
    if batches_per_step:
        assert steps_during_seek[:30].count(batches_per_step) >= 28


def fails_on_one_rank(manager, group, kind, is_broken):
    rank = manager.rank % 2
    failures = []

    def read(index):
        if rank == 1 and index == 47 and (is_broken or len(failures) < 3):
            failures.append(index)
            raise ValueError("it cannot be decoded") if is_broken else ConnectionError("reset")

    script, _ = train(manager, group, {"stream": stream_of, "indexed": indexed}[kind](read), 8)
    return untrained(script)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("kind", "is_broken", "lost"),
    [("stream", False, []), ("indexed", True, range(44, 48)), ("stream", True, range(44, 60))],
)
def test_a_read_that_fails_on_one_rank_of_a_group_ends_nobody(kind, is_broken, lost):
    results = run_groups(2, fails_on_one_rank, kind, is_broken, on=Processes(ranks=2))
    assert results == [list(lost)] * 4


def test_only_an_unbroken_run_of_failures_after_controls_proves_data_broken():
    trial = read_trial.ReadTrial(place=0, now=0.0)
    for now, has_control_passed in enumerate([True, True, False, True, True]):
        trial.record_failed_retry(now, has_control_passed=has_control_passed, is_transient=False)
        assert not trial.is_broken
    trial.record_failed_retry(5.0, has_control_passed=True, is_transient=True)
    assert not trial.is_broken
    trial.record_failed_retry(1803.0, has_control_passed=True, is_transient=False)
    assert trial.is_broken
