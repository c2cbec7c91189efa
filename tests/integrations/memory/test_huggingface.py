"""checkpoint_in_memory gives the weights, logs and files of an undisturbed Trainer."""

import importlib.util
import re

import pytest

pytestmark = pytest.mark.extra

if importlib.util.find_spec("transformers") is None:
    pytest.skip(
        "transformers is not installed: `make test-extra` sees to it", allow_module_level=True
    )

SCRIPT = "huggingface_script"
# These come before an epoch's last step, in its middle, and at its start.
KILLS = [4, 7, 10]
GRPO = {"num_generations": 2, "max_completion_length": 4, "num_iterations": 3, "max_steps": 14}
WORKERS = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
PERSISTENT = {f"dataloader_{name}": it for name, it in WORKERS.items()}
VARIANTS = {
    "ddp": {"ranks": 2},
    # Its save to disk crashes on a CPU.
    "fsdp1": {"ranks": 2, "fsdp": 1, "args": {"save_strategy": "no"}},
    "fsdp2": {"ranks": 2, "fsdp": 2},
    "zero3": {"ranks": 2, "zero": 3},
    "best": {
        "args": {"load_best_model_at_end": True, "save_total_limit": 1, "eval_on_start": True}
    },
    "workers": {"args": {"dataloader_num_workers": 2, "ignore_data_skip": True}},
    "stream": {"ranks": 2, "stream": True, "args": {"max_steps": 14}},
    "stream_per_rank": {
        "ranks": 2,
        "stream": True,
        "args": {"max_steps": 14, "accelerator_config": {"dispatch_batches": False}},
    },
    "own_state": {"own_state": "saved"},
    "qlora": {"qlora": True},
    "seeded_collator": {"seeded_collator": True},
    "trl_sft": {"trl": "SFT"},
    "trl_bema": {"trl": "SFT", "bema": True},
    "trl_dpo": {"trl": "DPO", "args": {"sync_ref_model": True, "ref_model_sync_steps": 3}},
    "trl_grpo": {"trl": "GRPO", "args": GRPO},
    "trl_grpo_evaluation": {
        "trl": "GRPO",
        "args": GRPO | PERSISTENT | {"eval_strategy": "steps", "eval_steps": 2},
    },
}


@pytest.mark.parametrize("name", VARIANTS)
def test_kills_change_nothing_with(jobs, name):
    jobs.assert_kills_change_nothing(KILLS, **VARIANTS[name])


def test_the_evaluations_persistent_workers_draw_no_second_seed(jobs):
    jobs.run(kills=[7], args=PERSISTENT)
    jobs.run("plain", plain=True, args=PERSISTENT)
    assert jobs.results()[0]["weights"] == jobs.results("plain")[0]["weights"]


def test_the_loss_scale_continues_through_skipped_steps(jobs):
    jobs.assert_kills_change_nothing(KILLS, scaler=True)
    # Without an overflow, the scale would have doubled five times.
    assert jobs.results()[0]["scaler"]["scale"] < 2.0**24


def test_the_next_job_continues_after_a_stop(jobs):
    jobs.assert_stop_changes_nothing(ranks=2)


@pytest.mark.parametrize(("steps", "stream"), [(5, False), (7, False), (3, True)])
def test_a_larger_limit_extends_a_finished_training_and_ends_each_epoch_once(jobs, steps, stream):
    args = {"lr_scheduler_type": "constant", "eval_strategy": "no", "max_steps": 12}
    plan = {"shrinks": True, "stream": stream}
    jobs.run(directory="resume", args=args | {"max_steps": steps}, **plan)
    jobs.run(directory="resume", args=args, **plan)
    jobs.run("plain", plain=True, args=args, **plan)
    assert jobs.starts() == [0, steps]
    assert jobs.results()[0]["weights"] == jobs.results("plain")[0]["weights"]


def test_a_job_without_a_step_repeats_the_end_of_an_incomplete_epoch(jobs):
    args = {"max_steps": 7, "eval_strategy": "epoch", "save_strategy": "epoch"}
    plan = {"directory": "resume", "shrinks": True, "args": args}
    jobs.run(**plan)
    assert "no step is left" in jobs.run(adapter={"allow_finished": True}, **plan)
    jobs.assert_undisturbed(**plan)


def test_kills_change_nothing_in_a_job_that_has_resumed_from_disk_within_an_epoch(jobs):
    jobs.run("first", plain=True)
    plan = {"resume": "../first/out/checkpoint-6"}
    jobs.run(kills=[9, 13], **plan)
    assert jobs.starts() == [6, 9, 13]
    jobs.assert_undisturbed(**plan)


def test_state_that_would_be_lost_is_named_before_anything_fails(jobs):
    log = jobs.run(own_state="forgotten")
    assert "does not call Counting._load_optimizer_and_scheduler()" in log
    assert "training changes Counting.batches, which" in log
    assert re.search("variables of the script: .*trainer.Average.0.average", log)


def test_the_repeated_step_reveals_state_that_was_lost(jobs):
    log = jobs.run(own_state="forgotten", kills=[9], every_steps=6, args={"max_grad_norm": 0})
    assert "differs from its first execution" in log


def test_an_unsupported_setting_is_refused_before_the_first_step(jobs):
    log = jobs.run(code=1, args={"auto_find_batch_size": True})
    assert "does not work with auto_find_batch_size" in log
    assert not (jobs.folder / "job/starts").exists()


def test_a_trainer_without_evaluation_has_the_state_of_an_undisturbed_one(jobs):
    jobs.assert_kills_change_nothing([7], args={"eval_strategy": "no", "eval_steps": None})


def test_the_best_model_is_loaded_from_the_folder_of_an_earlier_start(jobs):
    args = {"load_best_model_at_end": True, "greater_is_better": True, "save_steps": 2}
    jobs.assert_kills_change_nothing([7], changes_folder=True, args=args)
    assert int(jobs.results()[0]["best"].rpartition("-")[2]) < 7


def test_the_next_job_keeps_what_a_new_callback_sets_and_undoes_its_repetition(jobs):
    args = {"lr_scheduler_type": "constant", "logging_steps": 1}
    plan = {"directory": "resume", "args": args}
    jobs.run(code=92, stop=3, **plan)
    assert "unlike in the last job" in jobs.run(code=92, stop=8, rate_factor=0.5, **plan)
    assert "a start hook" not in jobs.run(rate_factor=0.5, **plan)

    rates = [it["learning_rate"] for it in jobs.results()[0]["log"] if "learning_rate" in it]
    # The Trainer logs the scheduler's latest result, which lacks the change in the fifth step.
    assert rates == ["0.003"] * 5 + ["0.0015"] * 10


def test_the_status_has_the_loss_that_the_trainer_logs(jobs):
    assert jobs.final_summary()["loss"] > 0


def test_broken_weights_make_the_job_go_back_once(jobs):
    jobs.assert_broken_weights_end_the_attempt()
