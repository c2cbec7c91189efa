"""In-memory checkpoints beside the script's own resume. tests/core/test_memory_choice.py has all rules."""

import re
import signal

import pytest

from tests.memory.jobs import spans
from tests.memory.tiny_jobs import joining, order

SOAK = pytest.mark.soak
RESTART = "--max-restarts 1"


def script(body="pass", *, setup="pass", start="0 if t.memory.restore() else t.load()"):
    """Return a script of 12 steps that saves its own checkpoint after the third."""
    return f"""
        t = Tiny()
        start = {start}
        say("begins", t.progress["step"])
        {setup}
        for step in t.memory.steps(start, 12):
            t.train()
            if step == 2: t.save()
            {body}
        t.finish()
    """


CUT_AND_DIE = 'if step == 6 and once("kill"): os.truncate("own.pt", 100); die()'


def test_restore_gives_the_script_its_step_and_spares_it_a_truncated_file(job):
    run = job(script(CUT_AND_DIE), options=RESTART).wait()

    assert (run.said("begins"), run.said("weight")) == (["0", "6"], ["12.0"])
    assert "after restore()" not in run.log


def test_the_advice_on_a_truncated_file_names_restore(job):
    run = job(script(CUT_AND_DIE, start="t.load()"), options=RESTART).wait(93)

    assert "memory.restore()" in run.log
    assert "running groups" not in run.log


def test_a_setting_changed_after_restore_is_kept_and_a_changed_tensor_is_reported(job):
    change = 't.optimizer.param_groups[0]["lr"] = 0.5; t.model.weight.data.zero_()'
    run = job(script(CUT_AND_DIE, setup=f'if t.progress["step"]: {change}'), options=RESTART).wait()

    assert run.said("weight") == ["9.0"]
    assert "the script has set optimizer.param_groups[0].lr to 0.5. That is kept" in run.log
    assert "the script has changed 'model' after restore(), and the loop undoes" in run.log


@pytest.mark.soak(release=True)
def test_a_tensor_that_an_edited_script_changes_after_restore_is_refused(job):
    source = """
        t = Tiny(directory="kept")
        t.memory.restore()
        {}
        for step in t.memory.steps(12):
            t.train()
            if step in (4, 8) and once(step): die()
        t.finish()
    """
    resets = source.format('if "--reset" in sys.argv: t.model.weight.data.zero_()')
    job(resets, "--id=1").wait(1)
    refused = job(resets, "--id=2", "--reset").wait(90)
    assert (refused.steps, "changed tensors of 'model' after" in refused.log) == ([], True)

    in_loop = source.format("pass").replace("t.train()", "t.train(-4.0 if step == 4 else 1.0)")
    job(in_loop).wait(1)
    assert job(in_loop).wait().said("weight") == ["7.0"]


@pytest.mark.soak
def test_an_unedited_script_may_initialize_its_weights_after_restore(job):
    source = """
        t = Tiny(directory="kept")
        t.memory.restore()
        t.model.weight.data.fill_(100.0)
        for step in t.memory.steps(12):
            t.train()
            if step == 4 and once(step): die()
        t.finish()
    """
    job(source, "--id", "1").wait(1)

    assert job(source, "--id", "2").wait().said("weight") == ["112.0"]


@pytest.mark.parametrize(
    ("first_name", "resumed_at"), [("meter", 3), pytest.param("model", 6, marks=pytest.mark.soak)]
)
def test_without_a_directory_a_resume_that_would_drop_an_object_is_left_to_the_script(
    job, first_name, resumed_at
):
    source = f"""
        t = Tiny()
        objects = {{"{first_name}" if once("name") else "new": {{"sum": 0}}}} | t.objects
        t.memory = es.MemoryCheckpointer(objects, every_steps=2)
        for step in t.memory.steps(t.load(), 12):
            t.train()
            if step == 2: t.save()
            if step == 6 and once("kill"): die()
    """
    run = job(source, options=RESTART).wait()

    assert run.steps == [*range(1, 8), *range(resumed_at + 1, 13)]


def test_discard_on_one_rank_sends_all_back_to_the_scripts_checkpoint(job):
    body = 'if step == 6 and RANK == 1 and once("spike"): t.memory.discard(); sys.exit(1)'
    run = job(script(body), options=f"{RESTART} --nproc-per-node 2").wait()

    assert (run.said("begins"), run.said("weight")) == (["0", "3"], ["12.0"])
    assert "the checkpoints were discarded" in run.log


@SOAK
def test_discard_between_restore_and_the_loop_leaves_the_scripts_own_state(job):
    setup = 'if t.progress["step"]: RANK and t.memory.discard(); start = t.load()'
    body = 'if step == 6 and RANK and once("kill"): die()'
    run = job(script(body, setup=setup), options=f"{RESTART} --nproc-per-node 2").wait()

    assert (run.steps, run.said("weight")) == (spans((1, 7), (4, 12)), ["12.0"])


def test_new_history_discards_too_and_a_job_without_restarts_is_warned(job, lighthouse):
    run = job(script("if step == 6: t.halt()"), options=joining(lighthouse)).until_halted()
    assert "Pass --max-restarts" in run.log
    assert "in-memory checkpoints are discarded" in order(lighthouse, "new-history")

    assert run.wait().steps == spans((1, 7), (4, 12))


def test_a_second_training_of_the_same_name_never_gets_the_weights_of_the_first(job):
    source = """
        for amount in (1, -1):
            if not Path(f"done{amount}").exists():
                t = Tiny()
                for step in t.memory.steps(6):
                    t.train(amount)
                    if (amount, step, RANK) == (-1, 4, 1) and once("kill"): die()
                t.finish()
                Path(f"done{amount}").touch()
    """
    run = job(source, options=f"{RESTART} --nproc-per-node 2").wait()

    assert run.said("weight") == ["6.0", "-6.0"]
    assert 'name=f"fold{i}"' in run.log


@pytest.mark.parametrize(("ranks", "is_kept"), [(2, False), pytest.param(1, True, marks=SOAK)])
def test_each_call_of_a_restartable_function_resumes_from_memory(job, ranks, is_kept):
    source = f"""
        kept = {is_kept} and Tiny()
        @es.restartable()
        def main():
            t = kept or Tiny()
            for step in t.memory.steps(12):
                t.train()
                if step in (4, 8) and RANK == 0 and once(step): raise OSError("the storage is down")
            t.finish()
        main()
    """
    run = job(source, options=f"--nproc-per-node {ranks}").wait()

    assert (run.steps, run.said("weight")) == (spans((1, 5), (5, 9), (9, 12)), ["12.0"])
    assert "--max-restarts" not in run.log


def test_the_empty_loop_of_a_finished_stage_restores_nothing(job):
    source = """
        t = Tiny()
        for step in t.memory.steps(t.load(), 5):
            t.train()
        t.memory = es.MemoryCheckpointer(t.objects, name="finetune", every_steps=50)
        for step in t.memory.steps(t.progress["step"], 12):
            t.train()
            if step == 7: t.save()
            if step == 9 and once("kill"): die()
    """
    run = job(source, options=RESTART).wait()

    assert run.steps == spans((1, 10), (9, 12))
    assert "nothing is restored, since its loop is empty" in run.log


@pytest.mark.parametrize("crash", ["die()", pytest.param("os.abort()", marks=SOAK)])
def test_a_crash_that_the_scripts_resume_passes_takes_one_restart_as_under_torchrun(job, crash):
    run = job(script(f"if step == 6: t.save(); {crash}"), options=RESTART).wait()

    assert (run.said("begins"), run.said("weight")) == (["0", "6", "6", "7"], ["12.0"])
    assert "at the same place after each resume" in run.log


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("if step in (8, 9) and once(f'at{step}'): upload()", "ConnectionError"),
        pytest.param("if step == 8: break", "RuntimeError", marks=SOAK),
        pytest.param("pass", "RuntimeError", marks=SOAK),
        pytest.param('if step == 2 and once("kill"): die()', "ConnectionError", marks=SOAK),
        pytest.param("if step == 8: upload()", "RuntimeError", marks=SOAK),
    ],
)
def test_an_upload_that_fails_twice_does_not_cost_the_training(job, body, error):
    source = f"""
        def upload():
            if once(1) or once(2): raise {error}("the model store does not answer")
        t = Tiny()
        for step in t.memory.steps(12):
            t.train()
            {body}
        upload()
    """
    assert job(source, options="--max-restarts 3 --no-standby").wait().steps.count(1) == 1


def test_memory_outlasts_the_try_of_a_resume_that_the_script_does_not_have(job):
    body = "if step == 6 and (once(1) or once(2) or once(3)): raise ConnectionError"
    source = script(body, start="0 * t.memory.restore()")
    run = job(source, options="--max-restarts 2").wait()

    assert (run.steps, run.said("weight")) == ([*range(1, 8), 7, 7, *range(7, 13)], ["12.0"])
    assert "So a restart uses the checkpoint in memory as before" in run.log


@SOAK
def test_a_gpu_that_fails_twice_does_not_cost_the_checkpoint(job):
    fault = 'raise RuntimeError("CUDA error: unspecified launch failure")'
    body = f"if step == 6 and (once(1) or once(2)): {fault}"

    assert job(script(body), options="--max-restarts 2").wait().said("begins") == ["0", "6", "6"]


def test_a_kill_during_an_asynchronous_save_repeats_that_save(job, tmp_path):
    source = """
        import torch.distributed.checkpoint as dcp
        class Slow(dcp.FileSystemWriter):
            def finish(self, *arguments, **options):
                until(lambda: is_restart)
                super().finish(*arguments, **options)
        t = Tiny()
        is_restart = t.memory.restore()
        for step in t.memory.steps(12):
            t.train() if step <= 4 else t.train_at_once()
            if step == 4: pending = dcp.async_save({"model": t.model}, storage_writer=Slow("own"))
            if step == 10 and once("kill"): die()
        pending.result()
    """
    run = job(source, options=RESTART).wait()

    assert run.steps == spans((1, 11), (5, 12))
    assert (tmp_path / "own/.metadata").exists()


@pytest.mark.extra
def test_a_kill_during_a_save_of_torch_checkpointing_repeats_that_save(job, tmp_path):
    source = """
        from torch_checkpointing.checkpoint_manager import CheckpointManager
        from torch_checkpointing.config import AsyncCheckpointSaverConfig
        from torch_checkpointing.staging import CheckpointStagerConfig
        from torch_checkpointing.storage.filesystem import LocalFileSystemStorageConfig
        def wait_for_restart(*_):
            until(Path("once-kill-0").exists)
        if __name__ == "__main__":
            t = Tiny()
            staging = CheckpointStagerConfig(use_pinned_memory=False, use_non_blocking_copy=False)
            saves = CheckpointManager.Config(
                save=AsyncCheckpointSaverConfig(staging_config=staging),
                storage_config=LocalFileSystemStorageConfig(use_direct_io=False),
                pre_finalize_callback=wait_for_restart,
            ).build()
            for step in t.memory.steps(12):
                t.train() if step <= 4 else t.train_at_once()
                if step == 4: pending = saves.save(f"own-{os.getpid()}", t.model.state_dict())
                # Without the wait for that save, a later in-memory checkpoint would be complete now.
                if step == 8: time.sleep(1)
                if step == 10 and once("kill"): die()
            saves.close()
    """
    assert job(source, options=RESTART).wait().steps == spans((1, 11), (5, 12))


@SOAK
def test_a_rank_that_dies_while_a_spare_fetches_from_it_costs_no_checkpoint(job, lighthouse):
    source = """
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if Path("halt").exists() and sys.argv[1:] == ["survivor"] and not Path("hit").exists():
            os.sendfile = lambda *_: (Path("hit").touch(), die())
    """ + script("if step == 6: t.halt()")
    options = f"{joining(lighthouse)} --nnodes 2 --max-restarts 3 --shutdown-timeout 2 --node-name"
    lost = job(source, options=f"{options} a")
    survivor = job(source, "survivor", options=f"{options} b").until_halted()
    lost.agent.kill(signal.SIGKILL)
    job(source, options=f"{options} c").wait()

    assert (survivor.folder / "hit").exists()
    assert "resuming from the in-memory checkpoint of step 6" in survivor.wait().log
    assert "not from memory" not in survivor.log


@pytest.mark.extra
@pytest.mark.parametrize(
    ("place", "directory"), [("save", None), ("setup", None), ("save", "kept")]
)
def test_a_script_that_needs_the_checkpoints_host_memory_gets_it(
    job, limited_memory, place, directory
):
    source = f"""
        def use(mib): torch.ones(mib << 20, dtype=torch.uint8)
        if {place == "setup"}: use(1050)
        t = Tiny(directory={directory!r})
        t.progress["ballast"] = torch.ones(300 << 20, dtype=torch.uint8)
        for step in t.memory.steps(12):
            t.train()
            if step == 6 and {place == "save"}: use(600)
            if step == 6 and {place == "setup"} and once("kill"): raise OSError
        t.finish()
    """
    run = job(source, options="--max-restarts 2 --no-standby", prefix=limited_memory(1650)).wait()

    assert run.said("weight") == ["12.0"]
    assert re.search("without in-memory checkpoints.*: workers were killed repeatedly", run.log)
    assert run.steps.count(1) == (1 if directory else 2)
