"""The next job may differ from the last: in its script, its arguments and its `stop`."""

import re
import shutil
import signal

import pytest

import everstep as es
from tests.memory.jobs import spans
from tests.memory.tiny_jobs import folders

SOAK = pytest.mark.soak


def script(body="pass", *, setup="pass", before="pass", stop=12, **options):
    """`setup` may change `t.objects`, and `before` runs just before the loop."""
    return f"""
        t = Tiny()
        {setup}
        t.memory = es.MemoryCheckpointer(t.objects, every_steps=2, directory="kept", **{options!r})
        {before}
        for step in t.memory.steps({stop}):
            t.train()
            {body}
        t.finish()
    """


def fail_at(job, step, body="pass", **how):
    """Run a job that fails for good after it has saved this step."""
    job(script(f"{body}\n            if step == {step}: die()", **how)).wait(1)


@pytest.mark.soak(release=True)
def test_a_new_key_keeps_its_value_and_an_edited_rate_applies_once(job):
    fail_at(job, 4, 't.progress.pop("warmup", None)', setup='t.progress["warmup"] = True')
    edits = 't.progress.update(warmup=True, tokens=100); t.optimizer.param_groups[0]["lr"] = 0.5'
    count = 't.progress["tokens"] += 1; say("has", t.progress)'
    second = job(script(f"{count}; step == 8 and die()", setup=edits)).wait(1)
    third = job(script(count, setup=edits)).wait()

    assert second.steps + third.steps == spans((5, 9), (9, 12))
    assert (third.said("has")[-1], third.said("weight")) == (
        "{'step': 12, 'tokens': 108}",
        ["8.0"],
    )
    assert "not changed by the resume: progress.tokens" in second.log
    assert "edits apply: optimizer.lr=0.5 (the checkpoint has 1.0)" in second.log
    assert "edits apply" not in third.log


@pytest.mark.soak(release=True)
def test_a_rate_that_is_lowered_once_after_restore_takes_precedence_over_an_edit(job):
    fail_at(job, 4)
    setup = 't.progress["is_lowered"] = False; t.optimizer.param_groups[0]["lr"] = 0.5'
    lower = """if t.memory.restore() and not t.progress["is_lowered"]:
            t.progress["is_lowered"] = True
            t.optimizer.param_groups[0]["lr"] /= 2"""
    source = script('if step == 8 and once("kill"): die()', setup=setup, before=lower)
    run = job(source, options="--max-restarts 1").wait()

    assert run.said("weight") == ["8.0"]
    assert "edits apply" not in run.log


@pytest.mark.soak(release=True)
def test_optional_objects_may_come_and_go_and_a_checkpoint_with_more_is_never_deleted(
    job, tmp_path
):
    fail_at(job, 4, setup='t.objects["losses"] = [0.5]')
    with_ema = 'ema = t.objects["ema"] = torch.nn.Linear(8192, 1, bias=False)'
    refused = job(script(setup=with_ema), options="--max-restarts 3").wait(90)
    assert 'pass optional=["ema", "losses"]' in refused.log

    start_ema = """t.memory.restore()
        if "ema" in t.memory.missing_objects: ema.load_state_dict(t.model.state_dict())"""
    edited = {"setup": with_ema, "before": start_ema, "optional": ["ema", "losses"]}
    fail_at(job, 6, **edited)
    fail_at(job, 8, **edited)
    run = job(script("say('ema', ema.weight.mean().item())", **edited)).wait()

    assert run.said("ema") == ["4.0"] * 4
    assert "after restore()" not in run.log
    assert folders(tmp_path / "kept") == ["step-12-final", "step-4", "step-8"]


# ---- how the last job has ended


def test_a_loop_that_was_left_with_code_0_continues_unless_the_arguments_differ(job, tmp_path):
    setup = "import itertools; made = itertools.count(1); leave = lambda: sys.exit(0)"
    source = script("if next(made) == 7: leave()", setup=setup)
    first = job(source, "--lr", "1").wait()
    assert "left its loop at step 7, and the directory has step 6. The same command" in first.log
    with pytest.raises(es.ConfigError, match=r"went on to step 7.*`--step 6`") as refusal:
        es.MemoryCheckpointer.read(tmp_path / "kept")
    folder = str(refusal.value).split()[-3]
    assert es.MemoryCheckpointer.read(folder)["progress"] == {"step": 6}

    other = job(source, "--lr", "2").wait(90)
    assert "had other arguments" in other.log
    second = job(source, "--lr", "1").wait()
    assert (other.steps, second.steps, second.said("weight")) == ([], spans((7, 12)), ["12.0"])


LIMITED = """
    limit = int(sys.argv[2])
    t = Tiny(directory="kept", keep=1)
    for epoch in t.memory.epochs(EPOCHS):
        for index in t.memory.steps(10):
            if FIRST: break
            t.train(10 * epoch + index)
            if INNER: break
        if OUTER: break
    t.finish()
"""


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("inner", "outer", "limit", "batches"),
    [
        ("t.progress['step'] >= limit", "False", 30, range(30)),
        pytest.param("t.progress['step'] >= limit", "False", 18, range(18), marks=pytest.mark.soak),
        pytest.param(*["t.progress['step'] >= limit"] * 2, 18, range(18), marks=pytest.mark.soak),
        # The later epochs of this script make no step.
        pytest.param("False", "False", 18, range(18), marks=pytest.mark.soak),
        # This script leaves each epoch early, so its longer training begins a new one.
        pytest.param(
            "index == 2", "False", 30, [0, 1, 2, 10, 11, 12, 20, 21, 22], marks=pytest.mark.soak
        ),
    ],
)
def test_a_raised_limit_that_a_break_enforces_trains_each_batch_once(
    job, tmp_path, inner, outer, limit, batches
):
    source = LIMITED.replace("INNER", inner).replace("OUTER", outer)
    breaks_first = inner == "False"
    source = source.replace("FIRST", "t.progress['step'] >= limit" if breaks_first else "False")
    source = source.replace("EPOCHS", "5" if breaks_first else "-(-limit // 10)")
    job(source, "--max-steps", "15").wait()
    finals = {it for it in folders(tmp_path / "kept") if "final" in it}

    longer = job(source, "--max-steps", str(limit), "--amp").wait()

    assert longer.said("weight") == [f"{sum(batches):.1f}"]
    assert finals <= set(folders(tmp_path / "kept"))


def test_a_loop_that_has_stopped_for_its_score_stops_there_again(job):
    source = script("if t.model.weight.mean() >= 7: break")

    assert [job(source).wait().said("weight") for _ in range(2)] == [["7.0"], ["7.0"]]


LOOPS = {
    "steps": "for _ in t.memory.steps(3 * size): t.train()",
    "epochs": "for _ in t.memory.epochs(size):\n            for _ in t.memory.steps(3): t.train()",
    "enumerate": "for _ in t.memory.enumerate(range(6)): t.train()",
}


def sized(loop, size, before="pass", **options):
    return f"""
        t = Tiny(directory="kept", **{options!r})
        size = {size}
        {before}
        {LOOPS[loop]}
        t.finish()
        say("draws", torch.rand(1).item())
    """


@pytest.mark.parametrize(
    ("loop", "before"),
    [
        ("steps", "pass"),
        pytest.param("epochs", "t.memory.restore()", marks=pytest.mark.soak(release=True)),
        pytest.param("enumerate", "pass", marks=SOAK),
    ],
)
def test_a_finished_training_gets_one_plain_message_or_with_the_argument_runs_its_last_lines(
    job, tmp_path, loop, before
):
    first = job(sized(loop, 2)).wait()
    stored = sorted(it.name for it in (tmp_path / "kept").glob("[a-z]*"))
    refused = job(sized(loop, 2, before), options="--max-restarts 3").wait(90)
    (message,) = re.findall("(?:ERROR|WARNING) .*", refused.log)
    assert re.search("this training has finished.* allow_finished=True", message)
    assert not re.search("Traceback|FAILED", refused.log), refused.log

    again = job(sized(loop, 2, before, allow_finished=True)).wait()
    assert (again.steps, again.said("weight")) == ([], ["6.0"])
    assert again.said("draws") == first.said("draws")
    assert sorted(it.name for it in (tmp_path / "kept").glob("[a-z]*")) == stored


def test_a_training_that_is_past_the_new_stop_can_be_ended_there_and_still_be_continued(job):
    fail_at(job, 8)
    assert "no step is left after its stored step 8" in job(script(stop=5)).wait(90).log

    ended = job(script(stop=5, allow_finished=True)).wait()
    assert (ended.steps, ended.said("weight")) == ([], ["8.0"])
    assert job(script()).wait().steps == spans((9, 12))


def test_a_stage_can_be_added_and_a_stage_that_was_left_early_continues(job):
    stages = """
        t = Tiny(directory="kept", allow_finished={})
        for step in t.memory.steps(4): t.train()
        t.memory = es.MemoryCheckpointer(t.objects, every_steps=2, directory="kept", name="tune")
        for step in t.memory.steps(6):
            t.train(-1)
            if step == 2 and once("budget"): sys.exit(0)
        t.finish()
    """
    job(script(stop=4)).wait()
    assert job(stages.format(True)).wait().steps == [5, 6, 7]

    last = job(stages.format(True)).wait()
    assert (last.steps, last.said("weight")) == ([7, 8, 9, 10], ["-2.0"])


@pytest.mark.parametrize(
    ("steps", "leave", "code"), [(4, "sys.exit(0)", 0), pytest.param(1, "die()", 1, marks=SOAK)]
)
def test_the_same_command_passes_through_a_complete_stage(job, steps, leave, code):
    source = f"""
        t = Tiny(directory="kept")
        for step in t.memory.steps({steps}): t.train()
        t.memory = es.MemoryCheckpointer(t.objects, every_steps=2, directory="kept", name="tune")
        for step in t.memory.steps(6):
            t.train(-1)
            if step == 2 and once("leave"): {leave}
        t.finish()
    """
    job(source).wait(code)

    assert job(source).wait().said("weight") == [f"{steps - 6:.1f}"]


@SOAK
def test_a_stage_that_was_left_early_has_not_finished_if_the_next_has_only_restored(job):
    after = '    es.MemoryCheckpointer(t.objects, directory="kept", name="tune").restore()'
    source = script('if step == 6 and once("budget"): break') + after
    job(source).wait()

    assert job(source).wait().steps == spans((7, 12))


@SOAK
def test_a_chain_whose_jobs_leave_before_their_first_save_advances_by_its_own_resume(job):
    fail_at(job, 4)
    source = """
        t = Tiny(directory="kept", every_steps=100)
        for step in t.memory.steps(t.load(), 12):
            t.train()
            t.save()
            break
    """

    assert [job(source).wait().steps for _ in range(3)] == [[5], [6], [7]]


@SOAK
def test_a_chain_trains_on_while_the_obstacle_lasts_and_an_empty_loop_sets_nothing_aside(
    job, tmp_path
):
    source = """
        t = Tiny(directory="kept", allow_finished=True)
        start = t.load()
        for step in t.memory.steps(start, {}):
            if step >= 4: t.progress["file"] = sys.stdout
            t.train()
            save_unseen((t.model.state_dict(), dict(step=step + 1)), "own.pt")
    """
    job(source.format(8)).wait()
    assert not job(source.format(8)).wait().steps
    assert folders(tmp_path / "kept") == ["step-4"]

    assert [job(source.format(stop)).wait().steps for stop in (10, 12)] == [[9, 10], [11, 12]]


def test_a_final_checkpoint_that_is_alone_is_used(job, tmp_path):
    job(script(stop=5)).wait()
    for path in (tmp_path / "kept").iterdir():
        if "final" not in path.name:
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    assert "this training has finished" in job(script(stop=5)).wait(90).log
    assert job(script(stop=8)).wait().steps == [6, 7, 8]


# ---- a job that cannot save any more

UNSAVABLE = 'if step == 4 and once("file"): t.progress["file"] = open("log", "a")'


def giving_up(start, own_step):
    """Return a script that cannot save after step 4, saves itself once, and halts after step 10."""
    return f"""
        t = Tiny(directory="kept")
        for step in t.memory.steps({start}, 12):
            t.train()
            {UNSAVABLE}
            if step + 1 == {own_step}:
                save_unseen((t.model.state_dict(), {{"step": step + 1}}), "own.pt")
            if step == 9: t.halt()
        t.finish()
    """


RESTORE = "t.progress['step'] if t.memory.restore() else t.load()"


@pytest.mark.parametrize(
    ("start", "own_step", "first_step"),
    [
        (RESTORE, 8, 9),
        pytest.param(RESTORE, 4, 5, marks=pytest.mark.soak(release=True)),
        pytest.param("t.load()", 8, 9, marks=SOAK),
        pytest.param("t.load()", 2, 5, marks=SOAK),
        pytest.param("0", None, 5, marks=SOAK),
    ],
)
def test_after_a_job_that_could_not_save_the_scripts_own_resume_wins_if_it_is_further(
    job, tmp_path, start, own_step, first_step
):
    source = giving_up(start, own_step)
    first = job(source).until_halted()
    first.agent.kill(signal.SIGTERM)
    assert re.search(r"step 10 is not stored in .* progress\.file is a ", first.wait(92).log)

    second = job(source).wait()
    assert (second.steps, second.said("weight")) == (spans((first_step, 12)), ["12.0"])
    assert ("step-4 set aside" in folders(tmp_path / "kept")) == (first_step == 9)


def test_a_job_logs_each_missed_write_and_stores_again_when_it_can(job, tmp_path):
    notify = tmp_path / "notify"
    notify.write_text(f"#!/bin/sh\ncat >> {tmp_path}/alerts")
    notify.chmod(0o700)
    (tmp_path / "alerts").touch()
    body = f"""{UNSAVABLE}
            if Path("repaired").exists(): t.progress.pop("file", None)
            time.sleep(0.05)"""
    run = job(script(body, stop=10**6, write_every_s=0.5), options=f"--notify {notify}")
    run.until(lambda: len(set(re.findall(r"step \d+ is not stored", run.log))) >= 3)
    run.until(lambda: "are not being saved" in (tmp_path / "alerts").read_text())
    (tmp_path / "repaired").touch()
    run.until(lambda: "wrote" in run.log.partition("are saved again")[2])
    run.agent.kill(signal.SIGTERM)
    run.wait(92)

    assert f"saved step {run.steps[-1]:,}; the same command resumes" in run.log


def test_a_stop_that_has_stored_nothing_new_says_so(job):
    fail_at(job, 4)
    run = job(script("t.halt(); until(bool)"), options="--shutdown-timeout 1").until_halted()
    run.agent.kill(signal.SIGTERM)

    assert "this job has stored nothing new" in run.wait(92).log
