"""A job that may skip no more, or gets no further, saves and ends. One that diverges says so."""

import math

import pytest
import torch
from torch import nn

import everstep as es
from tests.replica_groups.engine.suspects.spoilt import BAD, steps_of, train
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import wrap


def has_two_bad_samples(manager, group, folder):
    def spoil(batch):
        return math.nan if BAD in batch or 150 in batch else 1.0

    es.Checkpointer(manager, folder)
    return train(manager, *steps_of(manager, "sampler"), spoil, skip_nonfinite=True)


@pytest.mark.parametrize(
    ("limit", "ranks", "step", "named"),
    [(0, 1, 9, "76, 77"), pytest.param(1, 2, 9, "148, 149", marks=pytest.mark.soak(release=True))],
)
def test_beyond_its_limit_the_job_saves_and_names_the_batch(limit, ranks, step, named, tmp_path):
    on = Processes(ranks=ranks, may_fail=True)
    for ending in run_groups(2, has_two_bad_samples, tmp_path, on=on, max_skips=limit):
        assert f"CannotTrain: the job cannot complete step {step + 1}" in ending
        assert f"samples {named}" in ending
    assert [path.name for path in tmp_path.glob("step-*")] == [f"step-{step}"]
    for training in run_groups(2, has_two_bad_samples, tmp_path, on=on, max_skips=2):
        assert training.untrained == training.skipped == [76, 77, 78, 79, 148, 149, 150, 151]


@pytest.mark.parametrize("has_scaler", [False, True])
def test_a_job_whose_attempts_all_abort_ends_with_93(has_scaler):
    def script(manager):
        model, optimizer = wrap(manager, nn.Linear(2, 1), skip_nonfinite=True)
        scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
        for _ in manager.steps(5):
            optimizer.zero_grad()
            scaler.scale(model(torch.full((2,), math.nan)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()

    with (
        pytest.raises(es.CannotTrain, match=r"50 attempts in a row.*not finite") as ended,
        es.Manager() as manager,
    ):
        script(manager)
    assert ended.value.code == 93


def test_a_script_may_make_any_number_of_passes_without_a_step():
    with es.Manager() as manager:
        model, optimizer = wrap(manager, nn.Linear(2, 1))
        for _ in range(120):
            optimizer.zero_grad()
            model(torch.ones(2)).sum().backward()
        assert optimizer.step()


@pytest.mark.parametrize("given", ["-1", "many", "1.5"])
def test_a_limit_that_is_no_count_is_refused_at_once(given, monkeypatch):
    monkeypatch.setenv("EVERSTEP_MAX_SKIPS", given)
    with pytest.raises(es.ConfigError, match="EVERSTEP_MAX_SKIPS"):
        es.Manager()
    with pytest.raises(es.ConfigError, match="max_skips"):
        es.Manager(max_skips=given)


@pytest.mark.parametrize("steps", [pytest.param(3, marks=pytest.mark.soak(release=True)), 6])
@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_nan_that_commits_is_reported_with_its_step_and_group(is_repaired, steps, caplog):
    def script(manager, group):
        model, optimizer = wrap(
            manager, nn.Linear(300, 300), skip_nonfinite=None if is_repaired else False
        )
        for step in manager.steps(steps):
            optimizer.zero_grad()
            (
                model(torch.ones(300)).mean() * (math.nan if (step, group) == (2, 1) else 1.0)
            ).backward()
            for parameter in model.parameters() if is_repaired else ():
                parameter.grad.nan_to_num_()
            assert optimizer.step()

    run_groups(3, script)
    said = sorted(it.split("gradients of ")[1][:7] for it in caplog.messages if "diverged" in it)
    assert said == ([] if is_repaired else ["another", "group 1"])
    assert caplog.text.count("diverged at step 3:") == len(said)


def test_finite_gradients_whose_sum_overflows_are_no_reason_to_abort():
    with es.Manager() as manager:
        model, optimizer = wrap(manager, nn.Linear(8, 1), skip_nonfinite=True)
        model(torch.full((8,), 3e38)).sum().backward()
        assert optimizer.step()
