"""`everstep rollback` and `everstep new-history` for a job with a directory."""

import os
import re
import subprocess
import sys

import pytest

from everstep.storage.directory import Directory
from everstep.storage.directory_claim import DirectoryClaim, Phase
from everstep.storage.rollback import CONFIRM_S, StaleRequests
from tests.launcher.reports import unattended_job
from tests.memory.jobs import spans
from tests.memory.stored_jobs import failed_at, script
from tests.memory.stored_states import at, printed_command, resumable, store
from tests.memory.tiny_jobs import DEADLINE_S, folders, joining
from tests.support.waiting import wait_until


@pytest.mark.soak(release=True)
def test_a_finished_job_goes_back_and_another_rollback_undoes_that(job, everstep, tmp_path):
    kept = tmp_path / "kept"
    failed_at(job, 4)
    job(script(stop=8)).wait()
    assert "The nearest steps: 4, 8" in everstep("rollback", 5, "--folder", kept, code=90)

    said = everstep("rollback", 4, "--folder", kept)
    assert "it sets step 8 aside, and deletes none\n" in said
    assert "abandoned" not in said
    table = everstep("checkpoints", kept)
    assert "the job's next start resumes from it" in table
    assert re.search(r"abandoned-1 .* step-8-final.*\n.* current .* step-4-", table)
    assert job(script("if step == 6: die()", stop=8)).wait(1).steps == spans((5, 7))
    assert folders(kept) == ["step-4", "step-6", "step-8-final set aside"]

    said_of_export = everstep("export", kept, tmp_path / "model.pt", "--step", 8)
    assert "step 8 belongs to an abandoned training" in said_of_export
    said_of_undo = everstep(*printed_command(said, "to undo this"))
    assert "step 8 belongs to an abandoned training" in said_of_undo
    assert job(script(stop=10)).wait().steps == spans((9, 10))


@pytest.mark.parametrize("change", [("rollback", 2), ("rollback", 4), ("new-history",)])
def test_an_undo_restores_the_skipped_steps_of_the_earlier_request(everstep, tmp_path, change):
    for step in (2, 4, 6):
        store(tmp_path, at(step))
    everstep("rollback", 4, "--folder", tmp_path, "--skip-steps", 3)
    everstep(*printed_command(everstep(*change, "--folder", tmp_path), "to undo this"))
    listing = Directory(str(tmp_path)).listing()
    assert (listing.rollback.id.step, listing.skip_steps(listing.rollback)) == (4, 3)


def test_the_commands_find_an_ended_job_and_a_report_replaces_only_a_report(job, spawn, tmp_path):
    def everstep(*words, code=0):
        return unattended_job.everstep(spawn, tmp_path, *map(str, words), code=code)

    job(script(stop=4), options="--standalone").wait()
    assert "this sets step 4 aside" in everstep("new-history")
    assert folders(tmp_path / "kept") == ["step-4-final set aside"]

    own_file = tmp_path / "script0.py"
    before = own_file.read_text()
    assert "is not an earlier report" in everstep("report", own_file, code=90)
    assert own_file.read_text() == before
    for _ in range(2):
        everstep("report", tmp_path / "report.html")

    listed = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "everstep", "checkpoints", tmp_path / "kept"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "model,optimizer,progress" in listed.stdout
    assert not re.search(r"\| +torch$", listed.stderr, re.MULTILINE)


def test_a_running_job_goes_back_without_using_a_restart(job, everstep, lighthouse, tmp_path):
    failed_at(job, 2)
    source = script("if step == 6: t.halt()")
    run = job(source, options=f"--max-restarts 0 {joining(lighthouse)}").until_halted()
    naming = ("--lighthouse", lighthouse.url)
    run.until(lambda: "memory checkpoint of step 6" in everstep("status", *naming))

    said = everstep("rollback", 2, *naming)
    assert "the workers restart" in said
    # Only the job's memory had this step when the command began.
    assert printed_command(said, "to undo this")[1].startswith("step-6-")
    assert run.wait().steps == spans((3, 7), (3, 12))
    assert folders(tmp_path / "kept") == ["step-12-final", "step-2", "step-6 set aside"]
    why = everstep("why", *naming)
    assert "an operator rolled the job back to step 2" in why
    assert "stored checkpoint of step 12, " in why
    assert "fail" not in why.replace(str(tmp_path), "")


@pytest.mark.soak(release=True)
def test_a_running_job_is_rolled_back_into_an_edited_script(job, everstep, lighthouse, tmp_path):
    source = """
        extra = {"factor": 1.0}
        t = Tiny()
        t.memory = es.MemoryCheckpointer(
            t.objects | {"extra": extra}, directory="kept", every_steps=2, keep_every=2
        )
        for step in t.memory.steps(8):
            t.train(extra["factor"])
            if step == 6: t.halt()
        t.finish()
    """
    run = job(source, options=f"--max-restarts 0 {joining(lighthouse)}").until_halted()
    run.until(lambda: "checkpoint of step 6" in everstep("status", "--lighthouse", lighthouse.url))
    file = tmp_path / "script0.py"
    edited = file.read_text().replace('"factor": 1.0', '"factor": 1.0, "new": 10.0')
    edited = edited.replace('extra["factor"]', 'extra["new"]')
    file.write_text(
        edited.replace("t = Tiny()", 't = Tiny(); t.optimizer.param_groups[0]["lr"] = 0.5')
    )

    everstep("rollback", "step-2", "--lighthouse", lighthouse.url)
    assert run.wait().said("weight") == [str(2 + 6 * 10 * 0.5)]


def test_a_checkpoint_that_does_not_fit_ends_only_a_new_job(job, everstep, lighthouse, tmp_path):
    source = """
        t = Tiny()
        t.memory = es.MemoryCheckpointer(
            t.objects | {"ema": {}}, directory="kept", every_steps=2, optional=sys.argv[1:]
        )
        for step in t.memory.steps(12):
            t.train()
            if step == 4 and sys.argv[1:]: die()
            if step == 8: t.halt()
    """
    kept = tmp_path / "kept"
    failed_at(job, 2)
    job(source, "ema").wait(1)
    said = everstep("rollback", 2, "--folder", kept)
    assert "does not fit this script" in job(source).wait(90).log
    assert (folders(kept), resumable(kept)) == (["step-2", "step-4"], [2])
    everstep(*printed_command(said, "to undo this"))

    run = job(source, options=f"--max-restarts 0 {joining(lighthouse)}").until_halted()
    naming = ("--lighthouse", lighthouse.url)
    run.until(lambda: "memory checkpoint of step 8" in everstep("status", *naming))
    said = everstep("rollback", 2, *naming, code=1)
    assert re.search("cannot resume from step 2: .*ema.* is withdrawn", said)
    assert run.wait().steps == spans((5, 9), (9, 12))
    assert "is withdrawn, and the job continues where it was" in run.log
    assert not [it for it in folders(kept) if "set aside" in it]


def test_a_rollback_whose_folder_was_moved_is_not_ignored(job, everstep, tmp_path):
    kept = tmp_path / "kept"
    failed_at(job, 2)
    job(script(stop=8)).wait()
    everstep("rollback", 2, "--folder", kept)
    (chosen,) = kept.glob("step-2-*")
    chosen.rename(kept / "good")

    refused = job(script(stop=10)).wait(90)
    assert f"has chosen {chosen.name}, which is missing" in refused.log
    everstep(*["good" if it == "STEP" else it for it in printed_command(refused.log, "Choose")])
    assert job(script(stop=10)).wait().steps == spans((3, 10))


@pytest.mark.soak
def test_no_older_step_is_named_as_the_undo_while_the_last_is_being_written(
    job, everstep, lighthouse, tmp_path
):
    failed_at(job, 2)
    failed_at(job, 4)
    (tmp_path / "slow").touch()
    run = job(script("if step == 6: t.halt()"), options=joining(lighthouse)).until_halted()
    naming = ("--lighthouse", lighthouse.url)
    run.until(lambda: "memory checkpoint of step 6" in everstep("status", *naming))

    said = everstep("rollback", 2, *naming)
    assert "the job has not finished writing step 6" in said
    assert "everstep rollback" not in said
    (tmp_path / "slow").unlink()
    assert run.wait().steps == spans((5, 7), (3, 12))
    assert "step-6 set aside" in folders(tmp_path / "kept")


def test_a_new_history_says_what_it_sets_aside_and_can_be_undone(job, everstep, lighthouse):
    failed_at(job, 2)
    source = script('if step == 6: t.halt()\n            if step == 1: t.halt("again")')
    run = job(source, options=joining(lighthouse)).until_halted()
    naming = ("--lighthouse", lighthouse.url)
    run.until(lambda: "checkpoint of step 6" in everstep("status", *naming))

    said = everstep("new-history", *naming)
    assert "is set aside there, with step 2" in said
    assert "To undo this, run `everstep rollback STEP`" in said
    run.until_halted("again")
    everstep("rollback", 6, *naming)
    assert run.wait().steps == spans((3, 7), (1, 2), (7, 12))


def test_a_rollback_that_cannot_reach_the_running_job_is_withdrawn(everstep, tmp_path):
    for step in (1, 2):
        store(tmp_path, at(step))
    claim = DirectoryClaim(Directory(str(tmp_path)).storage, "a", "a", print)
    claim.announce(Phase.RUNNING)
    claim.start()
    try:
        wait_until(lambda: claim.was_made, DEADLINE_S)
        before = sorted(os.listdir(tmp_path))
        assert "is withdrawn" in everstep("rollback", 1, "--folder", tmp_path, code=1)
        assert sorted(os.listdir(tmp_path)) == before
    finally:
        claim.release()


def test_a_job_that_trains_on_withdraws_a_request_that_it_has_missed(everstep, tmp_path):
    for step in (1, 2):
        store(tmp_path, at(step))
    everstep("rollback", 1, "--folder", tmp_path)
    stale = StaleRequests()

    for now, expected in [(0, [1]), (CONFIRM_S, [1]), (3 * CONFIRM_S, [2, 1])]:
        stale.withdraw(Directory(str(tmp_path)), now)
        assert resumable(tmp_path) == expected


def test_a_rollback_names_a_later_stage_that_has_not_recorded_how_it_began(everstep, tmp_path):
    for saved_at, name in enumerate(("first", "second")):
        (tmp_path / f"stage-{name}").mkdir()
        store(tmp_path / f"stage-{name}", at(1), saved_at=saved_at)

    assert "stage-second has later" in everstep("rollback", 1, "--folder", tmp_path / "stage-first")
    assert "warning" not in everstep("rollback", 1, "--folder", tmp_path / "stage-second")


def test_a_directory_with_several_stages_needs_a_choice(everstep, tmp_path):
    for name in ("pre", "fine"):
        (tmp_path / f"stage-{name}").mkdir()
        store(tmp_path / f"stage-{name}", at(1))
        if name == "pre":
            assert "stage-pre/step-1" in everstep("rollback", 1, "--folder", tmp_path)

    assert "Choose one with --folder" in everstep("rollback", 1, "--folder", tmp_path, code=90)
