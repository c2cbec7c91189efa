"""A start that nobody has asked for does not overwrite the checkpoint of a script that has saved."""

import os
import re
import signal

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    CONVERTED,
    codes_of,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.failing_script import LOSES_NODE, kill_node, notes, run
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.waiting import wait_until

soak = pytest.mark.soak

FAILS_ON_ALL = """
first = {first}
for epoch in manager.epochs(first, 5):
    for i, _ in manager.enumerate(range(4)):
        if (epoch, i) == (3, 2) and is_first(f"failed-{{rank}}"):
            raise OSError("Stale file handle")
        step()
    {save}
"""


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=soak)])
def test_a_script_that_has_saved_and_does_not_resume_is_stopped_with_its_weights(
    start, tmp_path, ranks
):
    job = run(start, tmp_path, FAILS_ON_ALL.format(first=0, save="save(epoch)"), ranks=ranks)
    assert set(codes_of(job)) == {93}, job.log
    assert "the script has not resumed" in job.log
    assert notes("saves") == [[0, 4], [1, 8], [2, 12]]
    assert steps_in_final_state(tmp_path) == {14.0}


@pytest.mark.parametrize(
    ("first", "save", "options"),
    [
        pytest.param("resume()[0]", "save(epoch)", (), id="resumes", marks=soak),
        pytest.param("0 * resume()[0]", "save(epoch)", (), id="loads only weights", marks=soak),
        pytest.param("0", "save(epoch)", ("--max-restarts=9",), id="a number", marks=soak),
        pytest.param(
            "0", "dist.broadcast_object_list([torch.ones(1)])", (), id="pickles, but never saves"
        ),
    ],
)
def test_any_other_script_restarts(start, tmp_path, first, save, options):
    run(start, tmp_path, FAILS_ON_ALL.format(first=first, save=save), *options).wait()
    assert not list(tmp_path.glob("everstep-final-*"))


@soak
def test_a_second_training_in_one_script_begins_anew(start, tmp_path):
    training = FAILS_ON_ALL.format(first=0, save="save(epoch)").replace("(3, 2)", "None")
    again = "dist.destroy_process_group()\nnet.weight.data.zero_()" + CONVERTED
    run(start, tmp_path, training + again + training).wait()
    assert [weight for _, weight in notes("saves")] == [4, 8, 12, 16, 20] * 2


# ---- a job that is queued again

WAITS_ONCE = """
for epoch in manager.epochs({first}, 4):
    if epoch == 2 and is_first(f"waited-{{rank}}"):
        for _ in manager.enumerate(range(10**9)):
            optimizer.step()
            Path("waits").touch()
            time.sleep(0.05)
    step()
    save(epoch)
"""
REQUEUED = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}
RECIPE = {"SLURM_JOB_ID": "7", "EVERSTEP_JOB_ID": "7"}
POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "EVERSTEP_JOB_ID": "train-1"}


def run_twice(start, tmp_path, first, variables, later_variables, signal_number=signal.SIGTERM):
    """Interrupt a job after its second save, and run its command again."""
    source = WAITS_ONCE.format(first=first)
    job = run(start, tmp_path, source, variables=variables)
    wait_until((tmp_path / "waits").exists, DEADLINE_S)
    job.agents[0].kill(signal_number)
    assert codes_of(job) == [92], job.log
    return run(start, tmp_path, source, variables=later_variables)


def saved_epochs():
    return [epoch for epoch, _ in notes("saves")]


@pytest.mark.parametrize(
    ("variables", "later"),
    [
        pytest.param({"SLURM_JOB_ID": "7"}, REQUEUED, id="Slurm"),
        pytest.param(RECIPE, RECIPE, id="the recipe's retry", marks=soak),
        pytest.param(POD, POD, id="Kubernetes", marks=soak),
    ],
)
def test_a_requeued_job_that_does_not_resume_is_stopped(start, tmp_path, variables, later):
    job = run_twice(start, tmp_path, 0, variables, later)
    assert codes_of(job) == [93], job.log
    assert saved_epochs() == [0, 1]


@soak
@pytest.mark.parametrize("first", ["resume()[0]", "0 * resume()[0]"])
def test_a_requeued_job_that_resumes_trains_on(start, tmp_path, first):
    run_twice(start, tmp_path, first, {"SLURM_JOB_ID": "7"}, REQUEUED).wait()
    assert not list(tmp_path.glob("everstep-saves-*"))


@pytest.mark.parametrize(
    ("variables", "later", "signal_number"),
    [
        pytest.param({}, {}, signal.SIGTERM, id="by hand"),
        pytest.param(
            RECIPE,
            REQUEUED | {"SLURM_JOB_ID": "8"},
            signal.SIGTERM,
            id="submitted anew",
            marks=soak,
        ),
        pytest.param(*[{"SLURM_JOB_ID": "7"}] * 2, signal.SIGTERM, id="in salloc", marks=soak),
        pytest.param(POD, POD, signal.SIGINT, id="after Ctrl-C in a pod", marks=soak),
    ],
)
def test_a_new_training_in_the_same_folder_begins(start, tmp_path, variables, later, signal_number):
    run_twice(start, tmp_path, 0, variables, later, signal_number).wait()
    assert saved_epochs() == [0, 1, 0, 1, 2, 3]


@soak
def test_a_job_that_has_given_up_a_wait_does_not_begin_again_until_its_note_is_deleted(
    start, tmp_path
):
    gather = "dist.all_gather([torch.ones(1)] * 3, torch.ones(1))"
    source = LOSES_NODE.format(victim=2, gather=gather).replace("resume()[0]", "0")

    def run_job():
        return run(start, tmp_path, source, "--no-progress-timeout=9", groups=3, on_nodes=True)

    job = run_job()
    kill_node(job)
    assert codes_of(job) == [92, 92], job.log
    job = run_job()
    assert codes_of(job) == [93] * 3, job.log
    assert saved_epochs() == [0]
    os.remove(re.search(r"delete (\S+)", job.log)[1])
    run_job().wait()
    assert saved_epochs() == [0, 0, 1]
