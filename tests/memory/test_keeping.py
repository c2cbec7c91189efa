"""Which checkpoints a job keeps, and what it does when the storage is slow or fails."""

import signal

import pytest

import everstep as es
from tests.memory.jobs import spans
from tests.memory.stored_jobs import failed_at, script
from tests.memory.tiny_jobs import folders

# The worker's calls to the directory fail until the file "outage" is removed.
OUTAGE = """
        def fail(event, arguments):
            if event in ("open", "os.mkdir", "os.listdir") and "/kept" in str(arguments[0]):
                if os.path.exists("outage"):
                    Path("failed").touch()
                    raise OSError(5, os.strerror(5))
        sys.addaudithook(fail)
"""


@pytest.mark.parametrize("every_steps", [None, pytest.param(2, marks=pytest.mark.soak)])
def test_each_step_of_keep_every_is_stored_and_no_later_job_deletes_it(job, tmp_path, every_steps):
    # The training does not wait for saves by itself, and the storage is slower than it.
    (tmp_path / "slow").touch()
    body = 'if step == 10: Path("slow").unlink(missing_ok=True)'
    source = script(body, keep=1, keep_every=3, every_steps=every_steps, stop=11)
    job(source.replace("t.train()", "t.train_at_once()"), options="--nproc-per-node 2").wait()
    job(script(keep=1, stop=14), options="--nproc-per-node 2").wait()

    assert folders(tmp_path / "kept") == [
        "step-11-final",
        "step-14-final",
        "step-3",
        "step-6",
        "step-9",
    ]
    for step in (3, 6, 9):
        (folder,) = tmp_path.glob(f"kept/step-{step}-*")
        assert es.MemoryCheckpointer.read(folder)["model"]["weight"].mean() == step


def test_keep_every_1_stores_even_the_step_whose_save_first_measures_the_state(job, tmp_path):
    job(script(keep_every=1, stop=3)).wait()

    assert folders(tmp_path / "kept") == ["step-1", "step-2", "step-3-final"]


def test_keep_says_how_many_of_the_newest_stay(job, tmp_path):
    for step in (2, 4, 6, 8):
        job(script(f"if step == {step}: die()", keep=3)).wait(1)

    assert folders(tmp_path / "kept") == ["step-4", "step-6", "step-8"]


@pytest.mark.parametrize("options", [{"keep": 0}, {"keep": None}, {"keep_every": 1.5}])
def test_a_wrong_number_to_keep_is_refused_at_once(tmp_path, options):
    with pytest.raises(es.ConfigError, match="keep"):
        es.MemoryCheckpointer({"progress": {}}, directory=tmp_path, **options)


def test_the_save_at_a_stop_does_not_cancel_the_write_that_has_begun_before_it(job, tmp_path):
    (tmp_path / "slow").touch()
    source = """
        t = Tiny(directory="kept")
        try:
            for step in t.memory.steps(12):
                t.train()
                if step == 4:
                    t.halt()
                    until(lambda: list(Path("kept").glob("incomplete.*")))
        finally:
            say("saved", step + 1)
    """
    run = job(source).until_halted()
    run.agent.kill(signal.SIGTERM)
    run.until(lambda: run.said("saved"))
    (tmp_path / "slow").unlink()

    assert run.wait(92).log.index("step-4-") < run.log.index("saved step 5; the same")
    assert folders(tmp_path / "kept") == ["step-4", "step-5"]


def test_an_outage_at_the_start_is_waited_out_without_a_restart(job, tmp_path):
    failed_at(job, 4)
    (tmp_path / "outage").touch()
    run = job(OUTAGE + script(), options="--max-restarts 0").until((tmp_path / "failed").exists)
    (tmp_path / "outage").unlink()

    assert run.wait().steps == spans((5, 12))


@pytest.mark.soak
def test_an_outage_that_lasts_gives_the_code_for_a_later_try(job, tmp_path):
    (tmp_path / "outage").touch()
    run = job(OUTAGE + script(), options="--max-restarts 0").wait(96)

    assert "Input/output error" in run.log
    assert not run.steps
