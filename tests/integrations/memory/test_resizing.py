"""The Trainer, Lightning and DeepSpeed continue with other ranks or batches (resizing_script.py).

By default an epoch has 6 steps of 12 samples, and a batch has 2 on each rank.
"""

import collections
import importlib.util
import itertools
import json

import pytest
import torch

import everstep as es

pytestmark = pytest.mark.extra

if importlib.util.find_spec("transformers") is None:
    pytest.skip(
        "transformers is not installed: `make test-extra` sees to it", allow_module_level=True
    )

SCRIPT = "resizing_script"
SAMPLES = 72
# Another number of ranks adds the float32 gradients in another order.
TOLERANCE = 2e-5


def run(jobs, *changes, **plan):
    """Run one job for each dict of changes. Return their logs."""
    plans = [{"directory": "resume"} | plan | it for it in changes]
    return [jobs.run(code=92 if "stop" in it else 0, **it) for it in plans]


def steps_of(jobs):
    """Return the ranks' lines of each execution of a step."""
    lines = collections.defaultdict(list)
    for file in jobs.folder.glob("job/steps-*"):
        for line in map(json.loads, file.read_text().splitlines()):
            lines[line["step"]].append(line)
    return [lines[step] for step in sorted(lines)]


def assert_each_sample_once(jobs):
    for epoch in range(2):
        lines = (line for lines in steps_of(jobs) for line in lines if line["epoch"] == epoch)
        assert sorted(it for line in lines for it in line["ids"]) == list(range(SAMPLES))


def assert_undisturbed(jobs, **plan):
    jobs.run("plain", ranks=2, **plan)
    (actual,), (expected,) = jobs.results(), jobs.results("plain")
    assert actual.pop("weights") == pytest.approx(expected.pop("weights"), abs=TOLERANCE)
    assert actual == {key: pytest.approx(it, abs=1e-3) for key, it in expected.items()}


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


def test_lightning_refuses_another_batch_size_of_a_stream_unless_it_may_rewind(jobs):
    plan = {"loop": "lightning", "is_stream": True, "resizable": False, "directory": "resume"}
    run(jobs, {"size": 6, "stop": 2}, **plan)
    assert "the batch size was 6, and is 3" in jobs.run(code=90, size=3, **plan)
    assert "the epoch begins again" in jobs.run(size=3, seek="rewind", **plan)
    assert [len(lines[0]["ids"]) for lines in steps_of(jobs)] == [12] * (jobs.starts()[1] + 12)
