"""A batch that makes a step abort is tried on another group, and then skipped."""

import math

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import everstep as es
from tests.replica_groups.engine.suspects.spoilt import (
    BAD,
    BAD_BATCH,
    SOURCES,
    skipped_by,
    steps_of,
    train,
)
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.variants import with_quick


def meets_a_bad_sample(manager, group, kind, how, ranks=1, workers=0):
    tries = []

    def spoil(batch):
        if BAD not in batch:
            return 1.0
        tries.append(group)
        if how == "reported":
            manager.report_error(ValueError("a spike"))
        return {"nan": math.nan, "reported": 1.0, "skipped": None}[how]

    source, steps = steps_of(manager, kind, workers=workers)
    return train(manager, source, steps, spoil, ranks=ranks, skip_nonfinite=how == "nan"), tries


def assert_skipped(results, expected):
    for training, _ in results:
        assert training.untrained == training.skipped == expected
        assert training.aborts == 2
    first, second = (group for _, tries in results for group in tries)
    assert first != second
    assert_same_weights([training.weights for training, _ in results])


@pytest.mark.parametrize("groups", [2, pytest.param(3, marks=pytest.mark.soak(release=True))])
@pytest.mark.parametrize("kind", [*SOURCES, "streams"])
def test_a_sample_that_gives_nan_is_tried_on_two_groups_and_costs_its_batch(kind, groups):
    assert_skipped(run_groups(groups, meets_a_bad_sample, kind, "nan"), BAD_BATCH)


def shards_its_model(manager, group):
    net = fully_shard(nn.Linear(1, 2), mesh=init_device_mesh("cpu", (2,)))
    model, optimizer = wrap(manager, net, skip_nonfinite=True)
    sampler, steps = steps_of(manager, "sampler")
    for (batch,) in steps:
        make_step(model, optimizer, torch.where(batch == BAD, math.nan, 1.0)[:, None])
    assert net.weight.to_local().isfinite().all()
    return skipped_by(sampler)


def test_with_a_sharded_model_a_bad_sample_costs_the_batches_of_one_group():
    on = Processes(ranks=2, has_process_group=True)
    assert run_groups(2, shards_its_model, on=on) == [list(range(72, 80))] * 4


def test_a_report_after_the_last_batch_of_a_step_may_mean_all_batches_of_that_rank():
    results = run_groups(2, meets_a_bad_sample, "constant shards", "reported")
    assert_skipped(results, [*range(24, 32), *range(64, 80)])


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("sampler", marks=pytest.mark.soak(release=True)),
        "constant batch",
        pytest.param("shards", marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_batch_that_the_script_reports_twice_is_skipped(kind):
    assert_skipped(run_groups(2, meets_a_bad_sample, kind, "reported"), BAD_BATCH)


@pytest.mark.parametrize(
    ("kind", "how"),
    [
        ("constant batch", "nan"),
        ("constant shards", "nan"),
        pytest.param("sampler", "nan", marks=pytest.mark.soak(release=True)),
        pytest.param("shards", "nan", marks=pytest.mark.soak(release=True)),
        pytest.param("sampler", "reported", marks=pytest.mark.soak(release=True)),
        pytest.param("sampler", "skipped", marks=pytest.mark.soak(release=True)),
        pytest.param("shards", "skipped", marks=pytest.mark.soak(release=True)),
    ],
)
def test_with_two_ranks_a_group_the_batch_of_the_right_rank_is_skipped(kind, how):
    results = run_groups(2, meets_a_bad_sample, kind, how, 2, on=Processes(ranks=2))
    # The ranks take a shard's batches in turn, so they can skip only one each.
    assert_skipped(results, list(range(72, 80)) if "shards" in kind else BAD_BATCH)


def test_batches_that_workers_have_fetched_ahead_change_nothing():
    assert_skipped(run_groups(2, meets_a_bad_sample, "sampler", "nan", 1, 1), BAD_BATCH)


def test_a_script_that_trains_alone_tries_twice_and_names_the_samples(caplog):
    with es.Manager() as manager:
        training, tries = meets_a_bad_sample(manager, 0, "sampler", "nan")
    assert (training.untrained, tries) == (BAD_BATCH, [0, 0])
    assert "skipped at step 20: samples 76, 77, 78, 79, which failed twice" in caplog.text


@pytest.mark.parametrize("kind", ["sampler", "shards"])
def test_a_job_that_resumes_knows_what_was_skipped(kind, tmp_path):
    for expected_tries in ([0, 0], []):
        with es.Manager() as manager:
            es.Checkpointer(manager, tmp_path)
            training, tries = meets_a_bad_sample(manager, 0, kind, "nan")
        assert (training.skipped, tries) == (BAD_BATCH, expected_tries)


@pytest.mark.parametrize("kind", with_quick(SOURCES, "constant batch", "shards"))
def test_a_batch_that_passes_on_another_group_is_trained_on(kind):
    failed = []

    def script(manager, group):
        def spoil(batch):
            if BAD in batch and not failed:
                failed.append(group)
                return math.nan
            return 1.0

        return train(manager, *steps_of(manager, kind), spoil, skip_nonfinite=True)

    for training in run_groups(2, script):
        assert (training.untrained, training.skipped, training.aborts) == ([], [], 1)


def test_a_spike_that_all_groups_report_costs_the_batches_of_that_step():
    def script(manager, group):
        def spoil(batch):
            is_spike = torch.tensor(float(BAD in batch))
            manager.allreduce(is_spike, "max").wait()
            if is_spike:
                manager.report_error(ValueError("a spike"))
            return 1.0

        return train(manager, *steps_of(manager, "sampler"), spoil)

    for training in run_groups(3, script, max_skips=1):
        assert training.untrained == sorted(training.skipped) == list(range(72, 84))
        assert training.aborts == 2


def test_a_nan_is_traced_to_the_pass_and_the_group_where_it_began():
    def script(manager, group):
        sampler, steps = steps_of(manager, "sampler")
        in_pairs = (first + next(steps, []) for first in steps)
        return train(
            manager,
            sampler,
            in_pairs,
            lambda it: math.nan if 65 in it else 1.0,
            skip_nonfinite=True,
        )

    assert [training.skipped for training in run_groups(2, script)] == [[64, 65, 66, 67]] * 2


def test_with_a_loader_of_the_scripts_own_the_step_and_the_group_are_named(caplog):
    def script(manager, group):
        model, optimizer = wrap(manager, nn.Linear(2, 1), skip_nonfinite=True)
        for number in range(5):
            make_step(
                model, optimizer, torch.full((2,), math.nan if (group, number) == (1, 2) else 1.0)
            )
        return manager.current_step()

    assert run_groups(2, script) == [4, 4]
    assert caplog.text.count("step 3: group 1 has failed: its gradients are not finite") == 1
    assert "group 0 has failed" not in caplog.text


def test_the_ordinary_overflow_of_a_grad_scaler_is_no_fault(caplog):
    def script(manager, group):
        sampler, steps = steps_of(manager, "sampler")
        model, optimizer = wrap(manager, nn.Embedding(192, 1), skip_nonfinite=True)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**120)
        for (batch,) in steps:
            optimizer.zero_grad()
            scaler.scale(model(batch).sum() * 2.0 ** (12 + 4 * group)).backward()
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale(), sampler.skipped

    assert run_groups(2, script, max_skips=0) == [(2.0**111, [])] * 2
    assert "has failed" not in caplog.text
