"""MemoryCheckpointCallback gives the weights, metrics, counters and files of an undisturbed run."""

import importlib.metadata
import re
import shutil
from pathlib import Path

import pytest

SCRIPT = "lightning_script"
NO_ACCUMULATION = {"accumulate_grad_batches": 1}
VARIANTS = {
    "ddp": {"ranks": 2, "trainer": {"enable_progress_bar": True}},
    "fsdp2": {"ranks": 2, "fsdp": True},
    "zero2": {"ranks": 2, "zero": 2, "trainer": {"precision": "bf16-true"}},
    "zero3": {"ranks": 2, "zero": 3, "trainer": {"precision": "bf16-true"}},
    "loss_scale": {"scaler": True},
    "workers": {"loader": {"num_workers": 2, "persistent_workers": True}},
    "persistent_validation": {
        "validation": {
            "num_workers": 1,
            "persistent_workers": True,
            "multiprocessing_context": "fork",
        },
        "trainer": {"num_sanity_val_steps": 0},
    },
    "stream": {"stream": True, "trainer": {"max_steps": 18, "max_epochs": -1}},
    "two_loaders": {"two_loaders": True},
    "stream_and_loader": {"two_loaders": True, "stream": True},
    "reloads": {
        "trainer": {
            "reload_dataloaders_every_n_epochs": 2,
            "max_epochs": 6,
            "limit_train_batches": 6,
        }
    },
    "late_state": {"callbacks": ["saved_average"]},
    "datamodule": {"datamodule": True, "trainer": {"limit_val_batches": 0}},
    "tuner": {"tunes": True},
    "estimates": {"estimates": True},
    "manual": {"manual": True, "trainer": NO_ACCUMULATION},
    "finetuning": {"callbacks": ["finetuning", "accumulation"], "trainer": NO_ACCUMULATION},
    "best": {
        "callbacks": ["early_stopping"],
        "default_directory": True,
        "trainer": {"max_epochs": 5},
    },
    "ema": {"callbacks": ["ema"]},
}


def test_kills_at_the_end_the_middle_and_the_start_of_an_epoch_change_nothing(jobs):
    log = jobs.assert_kills_change_nothing([4, 7, 10])
    # None are collected from a trainer, so they neither match nor fail to be compared.
    assert "integer variables" not in log


@pytest.mark.extra
@pytest.mark.parametrize("name", VARIANTS)
def test_kills_change_nothing_with(jobs, name):
    if name == "ema" and importlib.metadata.version("lightning").startswith("2.5"):
        pytest.skip("this release has no WeightAveraging")
    jobs.assert_kills_change_nothing([4, 7, 10], **VARIANTS[name])


@pytest.mark.extra
def test_the_next_job_continues_after_a_stop(jobs):
    jobs.assert_stop_changes_nothing(ranks=2)


@pytest.mark.extra
@pytest.mark.parametrize("steps", [5, 7])
def test_a_larger_limit_extends_a_finished_training(jobs, steps):
    jobs.run(directory="resume", ranks=2, trainer={"max_steps": steps})
    jobs.run(directory="resume", ranks=2, trainer={"max_steps": 12})
    jobs.run("plain", plain=True, ranks=2, trainer={"max_steps": 12})
    assert jobs.starts() == [0, steps]
    # What `on_train_epoch_end` adds to "given" is there once for each epoch.
    for key in ("weights", "given"):
        assert jobs.results()[0][key] == jobs.results("plain")[0][key]


@pytest.mark.extra
def test_a_training_that_has_ended_within_an_epoch_is_loaded_with_that_epochs_end(jobs):
    plan = {"directory": "resume", "trainer": {"max_steps": 4, "enable_progress_bar": True}}
    jobs.run(**plan)
    first = jobs.results()[0]
    jobs.run(adapter={"allow_finished": True}, **plan)
    assert [jobs.results()[0][it] for it in ("weights", "given")] == [
        first["weights"],
        first["given"],
    ]


@pytest.mark.extra
def test_a_kill_changes_nothing_in_a_job_that_has_resumed_from_disk(jobs):
    jobs.run("first", plain=True)
    plan = {"ckpt_path": "../first/out/step=04.ckpt"}
    jobs.run(kills=[8], **plan)
    assert jobs.starts() == [4, 8]
    jobs.assert_undisturbed(**plan)


@pytest.mark.extra
def test_what_the_checkpoint_hooks_add_is_restored(jobs):
    log = jobs.run(kills=[8], callbacks=["hooked"])
    assert "Hooked" not in log
    jobs.assert_undisturbed(callbacks=["hooked"])


@pytest.mark.extra
def test_a_hook_that_raises_ends_the_job_instead_of_beginning_anew(jobs):
    log = jobs.run(code=90, kills=[8], restarts=3, callbacks=["buggy"])
    assert "a checkpoint hook of the script has raised KeyError('missing')" in log
    assert jobs.starts() == [0]


@pytest.mark.extra
def test_plain_attributes_of_callbacks_and_an_unfrozen_layer_are_restored(jobs):
    plan = {"callbacks": ["unfreezing", "average"]}
    log = jobs.run(kills=[8], **plan)
    assert "trainer.Unfreezing.0.batches" in log
    jobs.assert_undisturbed(**plan)


@pytest.mark.extra
def test_an_unsupported_callback_is_refused_before_the_first_step(jobs):
    assert "does not work with StochasticWeightAveraging" in jobs.run(code=1, callbacks=["swa"])
    assert not (jobs.folder / "job/starts").exists()


@pytest.mark.extra
def test_steps_that_are_repeated_across_a_disk_checkpoint_match_their_first_execution(jobs):
    log = jobs.run(kills=[9], every_steps=6)
    assert jobs.starts() == [0, 6]
    assert "matches its first execution in the learning rates" in log
    jobs.assert_undisturbed()


def checkpoints_by_folder(jobs, name):
    folders = sorted((jobs.folder / name).glob("runs/*"))
    return [sorted(it.name for it in folder.iterdir()) for folder in folders]


@pytest.mark.soak(release=True)
def test_a_folder_that_is_named_after_the_time_changes_no_best_checkpoint(jobs):
    jobs.assert_kills_change_nothing([7], dated_folder=True)
    assert checkpoints_by_folder(jobs, "job") == checkpoints_by_folder(jobs, "plain")


@pytest.mark.extra
def test_the_next_job_knows_the_best_checkpoint_and_leaves_the_last_jobs_folder_alone(jobs):
    jobs.run(code=92, stop=6, directory="resume", dated_folder=True)
    before = {it: it.read_bytes() for it in jobs.folder.glob("job/runs/*/*")}
    jobs.run(directory="resume", dated_folder=True)

    jobs.assert_undisturbed(dated_folder=True)
    assert {it: it.read_bytes() for it in before} == before
    assert checkpoints_by_folder(jobs, "job")[1] == ["newest-epoch=2.ckpt"]


@pytest.mark.extra
def test_the_next_job_chooses_among_its_own_checkpoints_if_the_best_is_gone(jobs):
    jobs.run(code=92, stop=6, directory="resume", dated_folder=True)
    shutil.rmtree(jobs.folder / "job/runs")

    assert "the last job's best checkpoint" in jobs.run(directory="resume", dated_folder=True)
    assert Path(jobs.results()[0]["best"]).name in checkpoints_by_folder(jobs, "job")[0]


@pytest.mark.extra
def test_a_repeated_step_replaces_its_own_files_and_no_others(jobs):
    for name in ("job", "plain"):
        (jobs.folder / name / "out").mkdir(parents=True)
        (jobs.folder / name / "out/epoch=1-step=8.ckpt").write_text("another training")
    jobs.run(kills=[9], every_steps=6, counts_versions=True)

    assert jobs.starts() == [0, 6]
    jobs.assert_undisturbed(counts_versions=True)
    assert (jobs.folder / "job/out/epoch=1-step=8.ckpt").read_text() == "another training"


def rates_of_next_job(jobs, first, second):
    """Stop a job after 7 steps. Return the next job's learning rates, and its log."""
    jobs.run(code=92, stop=6, directory="resume", hook=first)
    (jobs.folder / "job/rates").unlink(missing_ok=True)
    log = jobs.run(directory="resume", hook=second)
    return [float(it) for it in (jobs.folder / "job/rates").read_text().split()], log


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (None, ["on_train_start", "set", 0.01]),
        *(
            pytest.param(first, second, marks=pytest.mark.extra)
            for first, second in [
                (["on_train_start", "set", 0.1], ["on_train_start", "set", 0.01]),
                (None, ["on_fit_start", "set", 0.01]),
                (None, ["on_train_epoch_start", "set", 0.01]),
            ]
        ),
    ],
)
def test_the_next_job_keeps_a_learning_rate_that_its_hook_sets_differently(jobs, first, second):
    rates, log = rates_of_next_job(jobs, first, second)

    assert rates[:2] == [0.01, 0.01 * 0.95]
    assert re.search(r"sets optimizer.0.param_groups\[0\].lr from .* to 0.01, unlike in the", log)


@pytest.mark.extra
@pytest.mark.parametrize(
    "hook",
    [
        ["on_train_start", "set", 0.01],
        ["on_train_start", "multiply", 0.5],
        ["on_train_epoch_start", "multiply", 0.5],
    ],
)
def test_a_hook_that_always_does_the_same_changes_nothing_in_the_next_job(jobs, hook):
    assert "a start hook" not in rates_of_next_job(jobs, hook, hook)[1]
    jobs.assert_undisturbed(hook=hook)


def test_the_status_has_the_loss_only_if_the_trainer_logs_anyway(jobs):
    trainer = {"log_every_n_steps": 5}
    assert jobs.final_summary(trainer=trainer | {"logger": True})["loss"] > 0
    assert jobs.final_summary(name="silent", trainer=trainer)["loss"] is None


@pytest.mark.soak(release=True)
def test_broken_weights_make_the_job_go_back_once(jobs):
    jobs.assert_broken_weights_end_the_attempt()
