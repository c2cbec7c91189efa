"""The log, the headline, the notifications, the metrics and the exit code tell the same story."""

import re
import signal
from typing import NamedTuple

import pytest

import everstep as es
from everstep.core.status.explanation import of_job
from tests.lighthouse.server import get
from tests.memory.summaries import summary_when
from tests.memory.tiny_jobs import joining
from tests.support.webhook import webhook

# The script does what the row says while the file "broken" exists. "full" and "slow" act on the
# agent's storage (tiny_jobs.py).
SCRIPT = """
    t = Tiny(directory="kept", write_every_s=0.2)
    def diverge_for_one_save():
        wait_for_save(t.memory)
        if t.memory._session.saver._is_check_scheduled:
            until(lambda: not Path("broken").exists())
        else:
            t.model.weight.data.fill_(torch.nan)
    for step in t.memory.steps(10**6):
        t.model.weight.data.zero_()
        t.progress.pop("file", None)
        t.train_at_once()
        if Path("broken").exists(): {}
        t.memory.metrics(loss=torch.tensor(0.25))
        time.sleep(0.05)
"""


class Event(NamedTuple):
    kind: str
    file: str
    code: str
    phrase: str
    logged: str
    cause: str
    cleared: str


EVENTS = [
    Event(
        "diverged",
        "broken",
        "diverge_for_one_save()",
        "diverged",
        r"the job has diverged: .* no longer finite .* that of step \d+ is kept",
        "diverged",
        "the weights are finite again",
    ),
    Event(
        "writes-fail",
        "full",
        "pass",
        "checkpoints are failing",
        "cannot write to .*: No space left on device",
        "checkpoints-fail",
        "checkpoints are written again",
    ),
    Event(
        "writes-slow",
        "slow",
        "pass",
        "the storage is slow",
        "has not finished after 3 s",
        "checkpoints-fail",
        "the slow write has finished",
    ),
    Event(
        "saves-fail",
        "broken",
        "t.progress['file'] = sys.stdin",
        "in-memory checkpoints are failing",
        "progress.file is a ",
        "memory-checkpoints",
        "in-memory checkpoints are saved again",
    ),
]


def cases():
    for event in EVENTS:
        soak = pytest.mark.soak(release=event.kind == "writes-fail")
        marks = () if event.kind == "diverged" else soak
        yield pytest.param(event, id=event.kind, marks=marks)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("event", list(cases()))
def test_a_problem_shows_everywhere_and_so_do_its_end_and_its_return(
    job, lighthouse, tmp_path, event
):
    with webhook() as hook:
        run = job(SCRIPT.format(event.code), options=f"{joining(lighthouse)} --notify {hook.url}")
        run.until_logged("wrote")
        well = summary_when(
            run, lighthouse, lambda it: it["loss"] and it["saved_s_ago"] is not None
        )
        assert (well["loss"], well["conditions"]) == (0.25, [])
        assert re.search(r"\nin-memory checkpoint of step \d+, .* kB\nstored ch", of_job(well, ""))

        for outage in (1, 2):
            (tmp_path / event.file).touch()
            summary = summary_when(run, lighthouse, lambda it: it["conditions"])
            assert re.fullmatch(f"DEGRADED: (.*speed, )?{event.phrase}", summary["headline"])
            assert re.search(event.logged, of_job(summary, ""))
            assert f'kind="{event.kind}"}} 1.0\n' in get(f"{lighthouse.url}/metrics")[1]
            run.until(lambda outage=outage: len(hook.texts(event.cause)) == 2 * outage - 1)
            assert re.search(event.logged, hook.texts(event.cause)[-1])
            assert "healthy" not in of_job(summary, "") + hook.texts(event.cause)[-1]

            (tmp_path / event.file).unlink()
            summary = summary_when(run, lighthouse, lambda it: not it["conditions"])
            assert not re.search(event.logged, of_job(summary, ""))
            run.until(lambda outage=outage: len(hook.texts(event.cause)) == 2 * outage)
            assert hook.texts(event.cause)[-1].startswith(f"Everstep: {event.cleared}\n")
        run.agent.kill(signal.SIGTERM)
        run.wait(92)

    assert re.search(f"(?s)({event.logged}.*{event.cleared}.*){{2}}", run.log)
    assert [it.get("is_cleared") for it in hook.posts] == [None, True, None, True, None]
    assert hook.texts("ended")[0].startswith("Everstep: the job was stopped\n")
    end = summary_when(run, lighthouse, bool)
    assert f"saved step {end['memory']['stored_step']};" in run.log


def test_a_job_that_ends_with_weights_that_are_not_finite_says_so_at_its_end(job, lighthouse):
    source = """
        t = Tiny()
        for step in t.memory.steps(12):
            t.train(torch.nan if step == 4 else 1.0)
    """
    with webhook() as hook:
        run = job(source, options=f"{joining(lighthouse)} --notify {hook.url}").wait(93)

    assert re.search("summary: step .*diverged", run.log)
    assert summary_when(run, lighthouse, bool)["headline"] == "FAILED: diverged"
    assert "model.weight is no longer finite" in hook.texts("ended")[0]


@pytest.mark.parametrize("recovers", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_a_job_has_finished_only_once_its_last_write_has(job, lighthouse, tmp_path, recovers):
    (tmp_path / "full").touch()
    source = "t = Tiny(directory='kept')\nfor _ in t.memory.steps(5): t.train()"
    with webhook() as hook:
        run = job(source, options=f"{joining(lighthouse)} --notify {hook.url}")
        run.until_logged("No space left")
        assert summary_when(run, lighthouse, lambda it: it["is_storing"])["ending"] is None
        if recovers:
            (tmp_path / "full").unlink()
        run.wait(0 if recovers else 1)

    end = summary_when(run, lighthouse, bool)
    (ended,) = hook.texts("ended")
    if recovers:
        assert (end["headline"], end["memory"]["stored_step"]) == ("FINISHED", 5)
        assert ended.startswith("Everstep: the job has finished\n")
    else:
        assert end["headline"] == "FAILED: checkpoints are failing"
        assert "the final checkpoint, of step 5, is NOT in" in ended


def test_metrics_returns_what_a_logger_takes_and_no_thread_of_the_checkpointer_outlives_python(job):
    source = """
        import threading
        t = Tiny()
        for step in t.memory.steps(6):
            t.train()
            metrics = t.memory.metrics(loss=torch.ones(1, requires_grad=True))
        say("metrics", sorted(metrics), metrics["loss"], metrics["everstep/checkpoint_step"])
        try:
            t.memory.metrics(loss=torch.ones(3))
        except es.ConfigError as error:
            say("refused", error)
        import atexit
        atexit._run_exitfuncs()
        say("threads", [it.name for it in threading.enumerate() if "memory" in it.name])
    """
    run = job(source, options="--nproc-per-node 2").wait()

    names = "['everstep/checkpoint_step', 'everstep/steps_per_s', 'loss']"
    assert run.said("metrics") == [f"{names} 1.0 4.0"]
    assert "such as loss.mean()" in run.said("refused")[0]
    assert run.said("threads") == ["[]"]


def test_a_stage_with_the_longest_name_in_any_script_is_stored_and_read(job, tmp_path):
    source = """
        t = Tiny(directory="kept", name="あ" * 100)
        for _ in t.memory.steps(3): t.train()
    """
    job(source).wait()

    assert es.MemoryCheckpointer.read(tmp_path / "kept", name="あ" * 100)["progress"] == {"step": 3}
