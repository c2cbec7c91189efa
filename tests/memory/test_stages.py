"""A script with several stages in one directory: its restarts, its next jobs and its rollbacks."""

import re

import pytest

import everstep as es
from tests.memory.jobs import spans
from tests.memory.stored_jobs import script
from tests.memory.stored_states import printed_command
from tests.memory.tiny_jobs import folders


def stages(first=4, second=4, *, between="pass", body="pass"):
    """Return a script whose stages "pre" and "tune" make these numbers of steps."""
    return f"""
        t = Tiny()
        for name, stop in (("pre", {first}), ("tune", {second})):
            t.memory = es.MemoryCheckpointer(
                t.objects, directory="kept", name=name, every_steps=2, keep_every=4
            )
            for step in t.memory.steps(stop):
                t.train()
                {body}
            if name == "pre":
                {between}
        t.finish()
    """


DIES_IN_TUNE = 'if (name, step) == ("tune", 2) and once("die"): die()'


def test_a_later_stage_is_not_continued_after_its_basis_has_trained_further(job, everstep):
    job(stages(body=DIES_IN_TUNE)).wait(1)
    log = job(stages(first=6)).wait(90).log
    assert "began with the weights of the stage 'pre' at step 4" in log

    everstep(*printed_command(log, "To start this one anew"))
    assert job(stages(first=6)).wait().said("weight") == ["10.0"]


@pytest.mark.soak
def test_the_user_may_continue_the_later_stage_from_the_old_weights(job, everstep):
    job(stages(body=DIES_IN_TUNE)).wait(1)
    everstep(*printed_command(job(stages(first=6)).wait(90).log, "To continue it"))
    job(stages(6, 8, body='if (name, step) == ("tune", 4): die()')).wait(1)

    assert job(stages(6, 8)).wait().said("weight") == ["12.0"]


def test_a_fold_goes_on_after_an_earlier_one_has_trained_further(job):
    anew = "torch.nn.init.zeros_(t.model.weight)"
    job(stages(between=anew, body=DIES_IN_TUNE)).wait(1)

    assert job(stages(first=6, between=anew)).wait().said("weight") == ["4.0"]


def test_restarts_store_the_first_stage_once_and_the_last_can_be_rolled_back(
    job, everstep, tmp_path
):
    run = job(stages(second=6, body=DIES_IN_TUNE), options="--max-restarts 1").wait()
    assert run.steps == spans((1, 7), (3, 4), (7, 10))
    first = folders(tmp_path / "kept/stage-pre")
    assert first == ["step-2", "step-4-final"]

    said = everstep("rollback", 4, "--directory", tmp_path / "kept/stage-tune")
    assert "stage-pre" not in said
    assert job(stages(second=6)).wait().said("weight") == ["10.0"]
    assert folders(tmp_path / "kept/stage-pre") == first

    said = everstep("rollback", 2, "--directory", tmp_path / "kept/stage-pre")
    assert "stage-tune began with this stage's last weights" in said


@pytest.mark.soak
def test_a_final_checkpoint_that_is_lost_is_named_and_the_next_job_stores_it(
    job, everstep, tmp_path
):
    # Only the first stage's writes fail, so the last stage's checkpoint is stored.
    gone = 'if (name, step) == ("pre", 3) and once("gone"): os.rename("kept/stage-pre", "away")'
    run = job(stages(body=gone)).wait(96)
    assert "pre: the final checkpoint, of step 4, is NOT in" in run.log
    assert run.said("weight") == ["8.0"]

    (tmp_path / "away").rename(tmp_path / "kept/stage-pre")
    # The first stage has stored nothing, so it trains anew, and the second no longer builds on it.
    everstep(*printed_command(job(stages()).wait(90).log, "To start this one anew"))
    assert job(stages()).wait().said("weight") == ["8.0"]
    assert es.MemoryCheckpointer.read(tmp_path / "kept", name="pre")["progress"] == {"step": 4}


def test_a_finished_training_is_loaded_with_a_warning_that_an_edit_has_had_no_effect(job):
    job(script(stop=2)).wait()
    edit = 't.optimizer.param_groups[0]["lr"] = 0.5'
    run = job(script(stop=2, setup=edit, allow_finished=True)).wait()

    assert run.said("weight") == ["2.0"]
    assert re.search(r"these edits have had no effect: .*lr.*0\.5", run.log)
