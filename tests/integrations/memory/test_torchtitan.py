"""checkpoint_in_memory gives the weights, counters and files of an undisturbed torchtitan."""

import importlib.metadata
import importlib.util
import shutil

import pytest

from tests.integrations.memory.jobs import DEADLINE_S

pytestmark = pytest.mark.extra

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip(
        "torchtitan is not installed: `make test-extra` sees to it", allow_module_level=True
    )

SCRIPT = "torchtitan_script"
RELEASE = importlib.metadata.version("torchtitan")[:3]


def test_kills_change_nothing_and_torchtitan_can_still_resume_from_its_own_checkpoints(jobs):
    log = jobs.assert_kills_change_nothing([4, 8], ranks=2)
    assert "batches of the epoch again" not in log

    (last,) = jobs.folder.glob("job/out/**/step-12")
    shutil.rmtree(last)
    jobs.run(plain=True, ranks=2)
    assert jobs.starts()[-1] == 10
    assert jobs.results() == jobs.results("plain")


def test_the_next_job_continues_after_a_stop_without_checkpoints_of_torchtitan(jobs):
    jobs.assert_stop_changes_nothing(saves=False)

    log = jobs.run(saves=False, directory="resume", steps=16, increment=1)
    assert "training changes Failing.count, which" in log
    assert jobs.starts()[-1] == 12
    assert jobs.results()[0]["state"]["step"] == 16

    finished = {"saves": False, "directory": "resume", "steps": 16}
    results = jobs.results()
    assert "this training has finished" in jobs.run(code=90, **finished)
    assert "no step is left" in jobs.run(adapter={"allow_finished": True}, **finished)
    assert jobs.results() == results


def test_a_stop_loses_no_line_of_the_log(jobs):
    agent = jobs.start(["--standalone"], stop=6, directory="resume", saves=False)

    assert agent.wait(DEADLINE_S) == 92, agent.output()
    assert "saved step 7;" in agent.stderr_path.read_text()
    assert "step:  7" in agent.stdout_path.read_text()


@pytest.mark.skipif(RELEASE < "0.5", reason="release 0.5 has added the balancers")
def test_a_kill_changes_nothing_while_the_ranks_exchange_batches(jobs):
    jobs.assert_kills_change_nothing([4], ranks=2, balancer="GlobalBalancer")


def test_a_loop_that_bypasses_the_adapter_is_refused_before_its_first_update(jobs):
    assert "cannot follow this trainer" in jobs.run(code=1, own_loop=True)
    assert not list(jobs.folder.glob("job/result-*"))


def test_the_status_has_the_loss_that_the_trainer_logs(jobs):
    assert jobs.final_summary()["loss"] > 0


def test_broken_weights_make_the_job_go_back_once(jobs):
    # Before the last step, torchtitan itself raises for a loss that is not finite.
    jobs.assert_broken_weights_end_the_attempt(late_step=11)


def test_a_step_that_fails_twice_is_made_with_the_next_data(jobs):
    if RELEASE != "0.3":
        pytest.skip("the script injects the fault through a method of release 0.3")
    log = jobs.run(bad_step=6, restarts=1, adapter={"max_skips": 1})

    assert "skipped at step 6:" in log
    assert jobs.results()[0]["state"]["step"] == 12


def test_a_newly_named_load_step_stands_once(jobs):
    jobs.run(directory="resume")

    assert "the script newly names" in jobs.run(directory="resume", load_step=5, steps=13)
    assert jobs.starts()[-1] == 5
    assert "the last job has named it too" in jobs.run(directory="resume", load_step=5, steps=14)
    assert jobs.starts()[-1] == 13
