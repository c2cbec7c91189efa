"""A batch that ends its group is tried once more, but never by the last holder of the state."""

import errno
import math
import multiprocessing
import os
import threading
import traceback

import pytest
from torch.utils.data import DataLoader, get_worker_info

import everstep as es
from tests.replica_groups.engine.suspects.spoilt import (
    BAD,
    BAD_BATCH,
    SAMPLES,
    SOURCES,
    Numbers,
    steps_of,
    train,
)
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.variants import with_quick


def read(index):
    if index == BAD:
        raise OSError("image file is truncated")


def cannot_read(manager, group, kind, ranks=1, workers=0):
    if "shards" in kind:
        # A ShardedLoader keeps its own errors from the script, so the loop's body decodes.
        return train(manager, *steps_of(manager, kind), decode, ranks=ranks)
    return train(manager, *steps_of(manager, kind, read, workers=workers), ranks=ranks)


def decode(batch):
    for index in batch:
        read(index)
    return 1.0


def survivors_of(results):
    return [result for result in results if not isinstance(result, str)]


@pytest.mark.parametrize("kind", with_quick(SOURCES, "sampler", "constant shards"))
def test_a_sample_that_cannot_be_read_ends_two_groups_and_costs_its_batch(kind):
    (training,) = survivors_of(run_groups(3, cannot_read, kind, on=Processes(may_fail=True)))
    assert training.untrained == training.skipped == BAD_BATCH


@pytest.mark.soak(release=True)
def test_a_follower_that_raises_names_its_own_batch():
    results = run_groups(3, cannot_read, "sampler", 2, on=Processes(ranks=2, may_fail=True))
    assert [(it.untrained, it.skipped) for it in survivors_of(results)] == [
        (BAD_BATCH, BAD_BATCH)
    ] * 2


# With "constant shards" the batch is the last of a step, whose error blames all of the step's.
@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("sampler", marks=pytest.mark.soak(release=True)),
        pytest.param("constant batch", marks=pytest.mark.soak(release=True)),
        "shards",
    ],
)
def test_the_last_holder_of_the_state_trains_on_without_the_batch(kind):
    (training,) = survivors_of(run_groups(2, cannot_read, kind, on=Processes(may_fail=True)))
    assert training.untrained == BAD_BATCH
    # The rest of a shard comes only after that batch, so it is skipped when nothing else is left.
    assert training.skipped == (BAD_BATCH if "shards" in kind else [])


def meets_an_outage(manager, group, failing_reads):
    """The outage reaches group 0 at step 3, and group 1 with the batch that this has left."""
    failures = []

    def read(index):
        has_begun = failures or (group < 2 and index == 36)
        if has_begun and len(failures) < failing_reads:
            failures.append(index)
            raise OSError(errno.ESTALE, "Stale file handle")

    return train(manager, *steps_of(manager, "sampler", read))


@pytest.mark.parametrize(
    "failing_reads", [math.inf, *(pytest.param(it, marks=pytest.mark.soak) for it in (1, 2))]
)
def test_an_outage_that_ends_two_groups_with_one_batch_costs_no_sample(failing_reads):
    results = run_groups(3, meets_an_outage, failing_reads, on=Processes(may_fail=True))
    (training,) = survivors_of(results)
    assert (training.untrained, training.skipped) == ([], [])


@pytest.mark.parametrize(
    ("how", "is_named"),
    [
        ("outage", False),
        ("bad file", True),
        *(pytest.param(it, True, marks=pytest.mark.soak) for it in ("crash", "hang")),
    ],
)
def test_a_group_that_is_alone_names_its_batch_only_if_its_workers_can_read_others(
    how, is_named, caplog
):
    def read(index):
        assert get_worker_info() is not None
        if index == 0 and how == "crash":
            os._exit(1)
        if index == 0 and how == "hang":
            threading.Event().wait()
        if index == 0 or how == "outage":
            raise OSError("it cannot be read")

    data = Numbers(range(SAMPLES), read)
    children = set(multiprocessing.active_children())
    with pytest.raises((OSError, RuntimeError)) as raised, es.Manager() as manager:  # noqa: PT012
        sampler = es.DistributedSampler(manager, data, batch_size=4, shuffle=False)
        loader = DataLoader(
            data,
            batch_sampler=sampler,
            num_workers=1,
            timeout=10 * (how == "hang"),
            multiprocessing_context="fork",
        )
        train(manager, sampler, ([it] for it in sampler.batches(loader)))
    # This ends the worker of the script's own loader.
    traceback.clear_frames(raised.tb)
    assert ("this rank is exiting with samples 0, 1, 2, 3" in caplog.text) == is_named
    assert ("its samples do not appear to be the cause" in caplog.text) != is_named
    assert set(multiprocessing.active_children()) <= children


def is_killed_twice(manager, group, folder):
    def spoil(batch):
        kills = len(list(folder.iterdir()))
        if BAD in batch and kills < 2:
            (folder / str(kills)).touch()
            raise Crash
        return 1.0

    return train(manager, *steps_of(manager, "sampler"), spoil)


def test_a_kill_says_nothing_against_a_batch(tmp_path):
    results = run_groups(3, is_killed_twice, tmp_path, on=Processes(), min_replicas=3)
    assert [(training.untrained, training.skipped) for training in results] == [([], [])] * 3


def test_an_error_in_a_batch_that_was_fetched_ahead_in_vain_ends_nobody():
    def read_once(index):
        if index == BAD + 4 and not flag.value:
            flag.value = 1
            raise OSError("this batch is stale by the time that it is delivered")

    flag = multiprocessing.Value("b")
    with es.Manager() as manager:
        steps = steps_of(manager, "sampler", read_once, workers=1)
        training = train(
            manager, *steps, lambda it: math.nan if BAD in it else 1.0, skip_nonfinite=True
        )
    assert flag.value
    assert training.untrained == BAD_BATCH
