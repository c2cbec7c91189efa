"""Under the Trainer and Lightning, the next job may differ from the last. A training has 15 steps."""

import importlib.util
import re
import shutil

import pytest

from tests.integrations.memory.jobs import Jobs, serve
from tests.support.processes import Spawner

EXTRA = pytest.mark.extra
STORED = {"directory": "resume"}
ALLOWED = {"adapter": {"allow_finished": True}}
# These are each script's settings for the same purpose.
PLANS = {
    "lightning": {
        "averaged": {"callbacks": ["saved_average"]},
        "early_stopping": {"callbacks": ["early_stopping"], "trainer": {"max_epochs": 9}},
        "five_steps": {"trainer": {"max_steps": 5}},
        "frozen": {"freezes": True},
        "worsening": {"default_directory": True},
        "own_resume": lambda step: {"ckpt_path": f"out/step={step:02}.ckpt"},
    },
    "huggingface": {
        "averaged": {"own_state": "saved"},
        "early_stopping": {"args": {"load_best_model_at_end": True, "num_train_epochs": 9}},
        "five_steps": {"args": {"max_steps": 5}},
        "frozen": {},
        "worsening": {
            "args": {"load_best_model_at_end": True, "greater_is_better": True, "save_steps": 2}
        },
        "own_resume": lambda step: {"resume": f"out/checkpoint-{step}", "args": {"save_steps": 4}},
    },
}


@pytest.fixture(scope="module", params=["lightning", pytest.param("huggingface", marks=EXTRA)])
def trainer(request):
    if request.param == "huggingface" and importlib.util.find_spec("transformers") is None:
        pytest.skip("transformers is not installed: `make test-extra` sees to it")
    return request.param


@pytest.fixture(scope="module")
def address(trainer, tmp_path_factory):
    with Spawner(tmp_path_factory.mktemp("server")) as spawn:
        yield serve(spawn, f"{trainer}_script")


@pytest.fixture
def jobs(address, spawn, tmp_path):
    return Jobs(spawn, tmp_path, address)


def weights(jobs, name="job"):
    return jobs.results(name)[0]["weights"]


def undisturbed_weights(jobs, **plan):
    jobs.run("plain", plain=True, **plan)
    return weights(jobs, "plain")


@pytest.mark.soak(release=True)
def test_a_training_that_a_time_budget_has_stopped_continues_and_then_has_finished(jobs, trainer):
    plan = PLANS[trainer]["averaged"]
    assert "saved step 6; the same command resumes" in jobs.run(budget=6, **STORED, **plan)
    for _ in range(2):
        jobs.run(budget=6, **STORED, **plan)
    expected = undisturbed_weights(jobs, **plan)
    assert (jobs.starts(), weights(jobs)) == ([0, 6, 12], expected)

    refusal = jobs.run(code=90, **STORED, **plan)
    assert re.search(
        "has finished.* allow_finished=True.* (`max_epochs`|number of epochs)", refusal
    )
    (jobs.folder / "job/result-0").unlink()
    jobs.run(**STORED, **ALLOWED, **plan)
    assert (jobs.starts(), weights(jobs)) == ([0, 6, 12], expected)


@EXTRA
@pytest.mark.parametrize("trainer", ["lightning"], indirect=True)
def test_each_job_gets_lightnings_max_time_anew_once_that_has_stopped_one(jobs):
    for _ in range(2):
        jobs.run(trainer={"max_time": {"seconds": 1}, "max_epochs": 10**6}, **STORED)

    assert jobs.starts()[1] > 0


@EXTRA
def test_a_training_that_early_stopping_has_ended_has_finished(jobs, trainer):
    plan = PLANS[trainer]["early_stopping"]
    jobs.run(**STORED, **plan)
    (first,) = jobs.results()
    assert "this training has finished" in jobs.run(code=90, **STORED, **plan)

    (jobs.folder / "job/result-0").unlink()
    jobs.run(**STORED, **ALLOWED, **plan)
    assert (jobs.starts(), weights(jobs)) == ([0], first["weights"])
    assert jobs.results()[0]["best"] == first["best"]


@EXTRA
def test_a_smaller_batch_does_not_extend_a_training_that_has_stopped_early(jobs, trainer):
    if trainer != "huggingface":
        pytest.skip("Lightning's limit is what the script has set")
    arguments = PLANS[trainer]["early_stopping"]["args"]
    jobs.run(**STORED, args=arguments)
    smaller = arguments | {"per_device_train_batch_size": 1}
    assert "this training has finished" in jobs.run(code=90, **STORED, args=smaller)


@EXTRA
def test_a_training_that_is_past_the_new_limit_can_be_ended_there(jobs, trainer):
    shorter = PLANS[trainer]["five_steps"]
    jobs.run(code=92, stop=6, **STORED)
    assert "no step is left after its stored step 7" in jobs.run(code=90, **STORED, **shorter)

    jobs.run(**STORED, **ALLOWED, **shorter)
    assert (jobs.starts(), weights(jobs)) == ([0], undisturbed_weights(jobs, budget=7))


@EXTRA
def test_a_job_on_a_new_disk_chooses_the_best_among_its_own_checkpoints(jobs, trainer):
    plan = PLANS[trainer]["worsening"] | STORED
    jobs.run(code=92, stop=6, **plan)
    for folder in ("out", "logs"):
        shutil.rmtree(jobs.folder / "job" / folder, ignore_errors=True)

    assert "the last job's best checkpoint" in jobs.run(**plan)
    assert (jobs.folder / "job" / jobs.results()[0]["best"]).exists()


@EXTRA
def test_a_final_checkpoint_that_is_alone_extends_the_training(jobs, trainer):
    jobs.run(**STORED, **PLANS[trainer]["five_steps"])
    for record in (jobs.folder / "job/resume").glob("*.jsonl"):
        record.unlink()
    jobs.run(**STORED)

    assert jobs.starts() == [0, 5]


@EXTRA
def test_the_script_may_get_a_key_an_object_and_a_compiled_layer(jobs, trainer):
    plan = PLANS[trainer]["frozen"]
    jobs.run(code=92, stop=6, counts={"spikes": 0}, **STORED, **plan)
    edits = {"counts": {"spikes": 0, "tokens": 100}, "objects": {"losses": []}}
    edits |= {"compiled": True}
    assert 'pass optional=["losses"]' in jobs.run(code=90, **STORED, **plan, **edits)

    assert "edits apply" not in jobs.run(
        adapter={"optional": ["losses"]}, **STORED, **plan, **edits
    )
    # Lightning's script counts the remaining batches, and the Trainer's the steps.
    assert jobs.results()[0]["tokens"] == 100 + (14 if trainer == "lightning" else 8)
    assert weights(jobs) == undisturbed_weights(jobs, **plan)


@EXTRA
def test_an_edited_rate_applies_once(jobs):
    jobs.run(code=92, stop=3, **STORED)
    log = jobs.run(code=92, stop=8, lr=0.0, **STORED)
    assert re.search(r"edits apply: \S*initial_lr=0\.0 \(the checkpoint has 0\.0\d", log)
    assert "edits apply" not in jobs.run(lr=0.0, **STORED)

    assert weights(jobs) == undisturbed_weights(jobs, budget=4)


@EXTRA
@pytest.mark.parametrize(("own_step", "start"), [(8, 8), (4, 5)])
def test_after_a_job_that_could_not_save_the_trainers_own_checkpoint_wins_if_it_is_further(
    jobs, trainer, own_step, start
):
    own_resume = PLANS[trainer]["own_resume"](own_step)
    plan = {"counts": {"spikes": 0}, "args": own_resume.get("args", {})} | STORED
    assert "is not stored" in jobs.run(code=92, unsavable_after=5, stop=9, **plan)
    # The script takes the mark of that stop for a sign that its checkpoint is torn.
    (jobs.folder / "job/failed-9").unlink()
    jobs.run(**plan | own_resume)

    assert jobs.starts() == [0, start]


def stop_job(jobs, step, **plan):
    log = jobs.run(code=92, stop=step, **STORED, **plan)
    # The script takes the mark of that stop for a sign that its checkpoint is torn.
    (jobs.folder / f"job/failed-{step}").unlink()
    return log


@pytest.mark.soak(release=True)
def test_a_newly_named_older_checkpoint_is_resumed_once_and_the_latest_is_no_choice(jobs, trainer):
    named = PLANS[trainer]["own_resume"]
    stop_job(jobs, 8, args=named(4).get("args", {}))
    stop_job(jobs, 10, **named(8))
    stored = {it.name for it in jobs.folder.glob("job/resume/step-*")}
    assert "newly names" in stop_job(jobs, 8, **named(4))
    assert stored < {it.name for it in jobs.folder.glob("job/resume/step-*")}
    jobs.run(**STORED, **named(4))

    assert jobs.starts() == [0, 9, 4, 9]


@EXTRA
def test_the_latest_checkpoint_of_an_abandoned_training_is_not_resumed(jobs, trainer):
    named = PLANS[trainer]["own_resume"]
    stop_job(jobs, 12, args=named(4).get("args", {}))
    stop_job(jobs, 5, **named(4))
    jobs.run(**STORED, **named(12))

    assert jobs.starts() == [0, 4, 6]


@EXTRA
@pytest.mark.parametrize("trainer", ["lightning"], indirect=True)
def test_the_last_jobs_last_checkpoint_is_no_choice(jobs):
    stop_job(jobs, 12, dated_folder=True)
    (last,) = jobs.folder.glob("job/runs/*/last.ckpt")
    jobs.run(dated_folder=True, ckpt_path=str(last), **STORED)

    assert jobs.starts() == [0, 13]
