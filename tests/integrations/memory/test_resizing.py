"""The Trainer, Lightning and DeepSpeed continue with other ranks or batches (resizing_script.py).

By default an epoch has 6 steps of 12 samples, and a batch has 2 on each rank.
"""

import importlib.metadata
import importlib.util
import itertools
import signal

import pytest
import torch

import everstep as es
from tests.integrations.memory.jobs import DEADLINE_S
from tests.integrations.memory.resizing_jobs import (
    SAMPLES,
    assert_each_sample_once,
    assert_undisturbed,
    run,
    steps_of,
)
from tests.support import s3_server
from tests.support.kit.agents import stderr_of

pytestmark = pytest.mark.extra

if importlib.util.find_spec("transformers") is None:
    pytest.skip(
        "transformers is not installed: `make test-extra` sees to it", allow_module_level=True
    )

SCRIPT = "resizing_script"


@pytest.fixture
def lighthouse():
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as running:
        yield running


@pytest.mark.parametrize(
    "plan",
    [
        {"zero": 1},
        {"zero": 2, "zero_options": {"round_robin_gradients": True}},
        {"zero": 3, "zero_options": {"sub_group_size": 2500}},
    ],
    ids=["zero1", "zero2", "zero3"],
)
def test_an_engine_moves_to_three_ranks_and_back(jobs, plan):
    run(jobs, {"ranks": 2, "stop": 2}, {"ranks": 3, "stop": 7}, {"ranks": 2}, loop="engine", **plan)
    assert_each_sample_once(jobs)
    assert_undisturbed(jobs, loop="engine", **plan)


def test_zero3_is_resized_from_a_bucket(jobs, tmp_path, monkeypatch):
    url = f"s3://{s3_server.BUCKET}/resume"
    with s3_server.running(tmp_path) as server:
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        run(jobs, {"ranks": 2, "stop": 2}, {"ranks": 3}, loop="engine", zero=3, directory=url)
    assert_each_sample_once(jobs)
    assert_undisturbed(jobs, loop="engine", zero=3)


def test_zero3_shrinks_from_memory(jobs, lighthouse):
    meeting = ["--lighthouse", lighthouse.url, "--rdzv-id=default", "--local-addr=127.0.0.1"]
    meeting += ["--nnodes=2:3", "--max-restarts=1"]
    plan = {"loop": "engine", "zero": 3, "loses_node": 5}
    nodes = [jobs.start([*meeting, f"--node-name={it}"], agent_file=it, **plan) for it in "abc"]
    assert sorted(it.wait(DEADLINE_S) for it in nodes) == [-signal.SIGKILL, 0, 0], nodes[0].output()
    assert jobs.starts() == [0, 4]
    assert any("resized from 3 to 2 ranks" in stderr_of(it) for it in nodes)
    assert_undisturbed(jobs, loop="engine", zero=3)


def test_another_stage_of_zero_is_refused(jobs):
    run(jobs, {"ranks": 2, "stop": 2}, loop="engine", zero=2)
    log = jobs.run(code=90, ranks=1, loop="engine", zero=3, directory="resume")
    assert "at stage 2 in the checkpoint, and at stage 3" in log


def test_read_gives_an_engines_optimizer_by_parameter(jobs):
    run(jobs, {"ranks": 3}, loop="engine", zero=3, resizable=False)
    states = es.MemoryCheckpointer.read(
        jobs.folder / "job/resume", names=["engine", "engine.optimizer"]
    )
    state = states["engine.optimizer"]
    for name, master in state["parameters"].items():
        assert torch.equal(master, states["engine"][name])
        assert state["state"][name]["exp_avg"].shape == master.shape
        assert state["state"][name]["step"] == 12
    assert [len(it["params"]) for it in state["param_groups"]] == [3, 2]


@pytest.mark.parametrize(
    "plan",
    [{"loop": "trainer"}, {"loop": "trainer", "zero": 3}, {"loop": "lightning"}],
    ids=["trainer", "trainer-zero3", "lightning"],
)
def test_the_adapter_keeps_the_global_batch_of_an_unchanged_script(jobs, plan):
    sizes = ({"ranks": 2, "stop": 2}, {"ranks": 3, "stop": 7}, {"ranks": 1})
    logs = run(jobs, *sizes, accumulation=3, **plan)

    assert "the accumulation is 2 instead of" in logs[1]
    assert "the accumulation is 6 instead of" in logs[2]
    assert not any("global batch" in it for it in logs)
    assert_each_sample_once(jobs)
    assert_undisturbed(jobs, **plan)


@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_a_trainer_continues_with_half_the_batch_and_twice_the_accumulation(jobs, loop):
    plan = {"loop": loop, "resizable": False}
    run(jobs, {"size": 6, "stop": 2}, {"size": 3}, ranks=2, **plan)
    assert_each_sample_once(jobs)
    assert_undisturbed(jobs, **plan)


def test_after_a_doubled_batch_the_trainers_schedule_continues_from_the_same_fraction(jobs):
    plan = {"loop": "trainer", "resizable": False, "accumulation": 3, "warmup": 4}
    logs = run(jobs, {"size": 2, "stop": 6}, {"size": 4, "stop": 10}, {"size": 4}, **plan)

    assert "the global batch has changed from 6 to 12 samples" in logs[1]
    assert_each_sample_once(jobs)
    # The first schedule falls to 0 in 20 steps after its warmup, and now does so twice as fast.
    rates = [lines[0]["rate"] / 0.003 * 20 for lines in steps_of(jobs)][4:]
    assert all(0.99 < before - after <= 2.01 for before, after in itertools.pairwise(rates)), rates
    assert 0 < rates[-1] <= 2.01


@pytest.mark.parametrize("has_one_cycle", [False, True])
def test_lightnings_schedule_follows_the_samples_through_other_global_batches(jobs, has_one_cycle):
    """Lightning's default strategy has no DistributedSampler on one rank."""
    plan = {"loop": "lightning", "size": 6, "accumulation": 1, "has_one_cycle": has_one_cycle}
    sizes = [{"ranks": 1, "stop": 4}, {"ranks": 2, "stop": 8}, {"ranks": 1}]
    if has_one_cycle:
        sizes = [{"ranks": 2, "stop": 2}, {"size": 3, "stop": 6}, {"size": 3}]
    logs = run(jobs, *sizes, **plan)
    assert "continues from the same fraction" in logs[1]
    assert_each_sample_once(jobs)

    jobs.run("plain", ranks=sizes[0]["ranks"], **plan)
    expected = [lines[0]["rate"] for lines in steps_of(jobs, "plain")]
    samples = 0
    for lines in steps_of(jobs):
        # A position within a batch counts as the start of that batch.
        step = samples * len(expected) // (2 * SAMPLES)
        assert lines[0]["rate"] in expected[max(step - 1, 0) : step + 1]
        samples += sum(len(it["ids"]) for it in lines)


@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_a_schedule_with_the_scripts_own_length_continues_at_the_same_sample(jobs, loop):
    plan = {"loop": loop, "resizable": False, "accumulation": 1, "own_length": True}
    run(jobs, {"size": 6, "stop": 4}, {"size": 3}, **plan)

    steps = [lines[0] for lines in steps_of(jobs)]
    before = itertools.accumulate((len(it["ids"]) for it in steps[:-1]), initial=0)
    rates = [it["rate"] / steps[0]["rate"] for it in steps]
    assert rates == pytest.approx([1 - it / (2 * SAMPLES) for it in before])


@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_an_edited_scheduler_applies_while_the_adapter_keeps_the_global_batch(jobs, loop):
    plan = {"loop": loop, "accumulation": 1, "size": 3, "own_length": True}
    run(jobs, {"ranks": 2, "stop": 4}, {"ranks": 1, "power": 2.0}, **plan)

    rates = [lines[0]["rate"] for lines in steps_of(jobs)]
    expected = [rates[0] * (1 - it / len(rates)) ** 2 for it in range(len(rates))]
    assert rates[7:] == pytest.approx(expected[7:])


def test_a_trainer_that_resumes_within_a_step_trains_on_the_epochs_last_batches_or_warns(jobs):
    plan = {"loop": "trainer", "resizable": False, "size": 6}
    logs = run(jobs, {"accumulation": 1, "stop": 2}, {"accumulation": 5}, **plan)

    is_old = importlib.metadata.version("transformers").startswith("4.")
    assert ("has made no step with this epoch's last batches" in logs[1]) == is_old
    if not is_old:
        assert_each_sample_once(jobs)


def test_lightning_refuses_another_batch_size_of_a_stream_unless_it_may_rewind(jobs):
    plan = {"loop": "lightning", "is_stream": True, "resizable": False, "directory": "resume"}
    run(jobs, {"size": 6, "stop": 2}, **plan)
    assert "the batch size was 6, and is 3" in jobs.run(code=90, size=3, **plan)
    assert "the epoch begins again" in jobs.run(size=3, seek="rewind", **plan)
    assert [len(lines[0]["ids"]) for lines in steps_of(jobs)] == [12] * (jobs.starts()[1] + 12)
