"""examples/slurm/in_memory.sbatch on a real Slurm cluster."""

from pathlib import Path

import pytest

from tests.clusters import resizable_job
from tests.clusters.exact_job import (
    DEADLINE_S,
    EPOCHS,
    EXAMPLE,
    RUN_SLOWLY,
    STEPS,
    assert_same_weights,
    steps_in,
)
from tests.clusters.slurm import slurm_cluster, submit

pytestmark = pytest.mark.extra

SBATCH = str(Path(__file__).parents[2] / "examples/slurm/in_memory.sbatch")
SBATCH_FOR_GROUPS = SBATCH.replace("in_memory", "train")
TRAIN = (str(RUN_SLOWLY), str(EXAMPLE), EPOCHS)


@pytest.fixture
def slurm():
    with slurm_cluster() as cluster:
        yield cluster


def start(slurm, *arguments, nodes=3, partition="urgent", sbatch=SBATCH, after=None, **variables):
    variables |= {"OMP_NUM_THREADS": 1, "EVERSTEP_NO_STANDBY": 1}
    exported = ",".join(f"{name}={value}" for name, value in variables.items())
    size = (
        f"--nodes={nodes}",
        f"--partition={partition}",
        "--gpus-per-node=1",
        "--cpus-per-task=1",
        *([f"--dependency=afterany:{after.id}"] if after else []),
    )
    return submit(slurm, *size, f"--export=ALL,{exported}", sbatch, *arguments)


def train_some_steps(job):
    wanted = len(steps_in(job.log)) + 20
    job.wait(lambda: len(steps_in(job.log)) > wanted, DEADLINE_S, "it trains")


def second_training_node(slurm, job):
    nodes = slurm.run("scontrol", "show", "hostnames", job.ask("NodeList")).split()
    return next(node for node in nodes[1:] if slurm.processes(node, f"-u {RUN_SLOWLY}"))


def finish(slurm, job):
    (slurm.home / "hurry").touch()
    job.expect_state("COMPLETED", DEADLINE_S)
    print(job.log)


def test_two_time_limits_and_a_lost_node_change_no_weight(undisturbed, slurm):
    # Each run stores a checkpoint, so none counts towards this limit.
    job = start(slurm, *TRAIN, UNSAVED_RUNS_MAX=1)
    for _ in range(2):
        train_some_steps(job)
        # Slurm now finds that the end is near enough for the signal.
        slurm.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=5")
        job.expect_state("PENDING", DEADLINE_S)
        slurm.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
        assert not (slurm.home / "output/model.pt").exists()
        job.start_again()
    train_some_steps(job)
    steps = steps_in(job.log)
    assert steps == list(range(1, len(steps) + 1)), job.log

    node = second_training_node(slurm, job)
    assert "1 spare left" in slurm.run("everstep", "why", host=node)
    slurm.fail(node)
    job.expect(f"node {node} was lost", DEADLINE_S)
    job.expect("resuming from the in-memory checkpoint", DEADLINE_S)
    finish(slurm, job)
    assert job.ask("Restarts") == "2"
    # torch creates its cache as soon as an optimizer imports the compiler.
    assert [it.stat().st_mode & 0o777 for it in slurm.home.glob("compile-cache-*")] == [0o700]
    assert_same_weights(slurm.home, undisturbed)


def test_without_a_spare_the_job_is_requeued_whichever_node_is_lost(undisturbed, slurm):
    job = start(slurm, *TRAIN, nodes=2, SPARES=0, WAIT_SECONDS=15, STOP_SECONDS=20)
    for choose in (lambda: second_training_node(slurm, job), lambda: job.ask("BatchHost")):
        train_some_steps(job)
        slurm.fail(choose())
        job.expect_state("PENDING", DEADLINE_S)
        job.start_again()
    finish(slurm, job)
    assert steps_in(job.log).count(1) == 1
    assert_same_weights(slurm.home, undisturbed)


def test_a_preempted_job_repeats_no_step(undisturbed, slurm):
    job = start(slurm, *TRAIN, partition="main")
    train_some_steps(job)
    urgent = submit(slurm, "--partition=urgent", "--nodes=5", "--exclusive", "--wrap=true")
    urgent.expect_state("COMPLETED", DEADLINE_S)
    job.start_again()
    finish(slurm, job)
    assert steps_in(job.log) == list(range(1, STEPS + 1))
    assert_same_weights(slurm.home, undisturbed)


def test_a_chain_of_more_jobs_than_the_training_needs_changes_no_weight(undisturbed, slurm):
    # Each job has a budget of 12 of the 30 epochs, as if it stopped before its time limit. A restart
    # must not renew the budget, since Gloo sometimes aborts a worker while Python exits.
    changes = {
        'args.output / "resume",\n': "    every_steps=20, allow_finished=True,\n",
        "    scheduler.step()\n": "    if epoch + 1 == int(os.environ['EPOCH_LIMIT']):\n        break\n",
    }
    source = EXAMPLE.read_text()
    for line, added in changes.items():
        assert line in source
        source = source.replace(line, line + added)
    (slurm.home / "chained.py").write_text(source)
    (slurm.home / "hurry").touch()
    jobs = []
    for limit in (12, 24, 36, 48, 60):
        previous = jobs[-1] if jobs else None
        words = (str(RUN_SLOWLY), "chained.py", EPOCHS)
        jobs.append(start(slurm, *words, nodes=2, SPARES=0, EPOCH_LIMIT=limit, after=previous))

    for job in jobs:
        job.expect_state("COMPLETED", DEADLINE_S)
        assert job.ask("Restarts") == "0"

    logs = [job.log for job in jobs]
    assert [bool(steps_in(log)) for log in logs] == [True, True, True, False, False], "".join(logs)
    # The last job has written this file again, from the stored checkpoint.
    assert_same_weights(slurm.home, undisturbed)


def test_a_resizable_job_trains_without_a_lost_node_and_in_another_allocation(slurm):
    def train_on(job, ranks):
        job.wait(lambda: resizable_job.sizes_in(job.log).count(ranks) > 12, DEADLINE_S, "steps")

    words = (resizable_job.__file__, "resume")
    first = start(slurm, *words, nodes=3, SPARES=0, MIN_NODES=1)
    train_on(first, 3)
    slurm.fail(slurm.run("scontrol", "show", "hostnames", first.ask("NodeList")).split()[-1])
    train_on(first, 2)
    slurm.run("scancel", first.id)
    first.expect_state("CANCELLED")
    assert first.ask("Restarts") == "0"

    # This allocation has no node to spare.
    second = start(slurm, *words, nodes=1, SPARES=1, MIN_NODES=1)
    train_on(second, 1)
    finish(slurm, second)
    assert "step 1 on" not in second.log
    resizable_job.assert_undisturbed(slurm.home / "resume")


def test_a_script_that_fails_is_not_requeued(slurm):
    job = start(slurm, "--max-restarts=1", "--no-python", "false")
    # A spare that starts only after the job has failed looks for the lighthouse for a minute.
    job.expect_state("FAILED", DEADLINE_S)
    assert job.ask("Restarts") == "0"


def test_nodes_that_are_always_unhealthy_do_not_requeue_the_job_forever(slurm):
    job = start(slurm, "--health-check=false", "--no-python", "true", nodes=1, LOSSES_MAX=2)
    job.wait(lambda: job.ask("Restarts") == "1", DEADLINE_S, "it is requeued")
    job.start_again()
    job.expect_state("FAILED")
    assert "2 runs in a row have lost nodes" in job.log


# In the job's first run, this ignores every request to stop until there is a file `hurry`.
SLOW_TO_STOP = """
trap '' TERM USR1
echo "run ${SLURM_RESTART_COUNT:-0} has begun, with $TRITON_CACHE_DIR"
until [ -e hurry ]; do sleep 0.1; done
"""


def start_slow_to_stop(slurm, **options):
    (slurm.home / "slow.sh").write_text(SLOW_TO_STOP)
    job = start(slurm, "--no-python", "bash", "slow.sh", nodes=1, **options)
    job.expect("run 0 has begun")
    return job


@pytest.mark.parametrize("sbatch", [SBATCH, SBATCH_FOR_GROUPS], ids=["in_memory", "train"])
def test_a_stop_that_overruns_the_time_limit_is_requeued_but_not_after_scancel(slurm, sbatch):
    late, canceled = (start_slow_to_stop(slurm, sbatch=sbatch) for _ in range(2))
    slurm.run("scancel", "--signal=USR1", canceled.id)
    slurm.run("scancel", canceled.id)
    slurm.run("scontrol", "update", f"JobId={late.id}", "EndTime=now+2")
    late.expect("DUE TO TIME LIMIT")
    late.wait(lambda: late.ask("Restarts") == "1", 30.0, "it is requeued")
    (slurm.home / "hurry").touch()

    late.expect_state("PENDING")
    slurm.run("scontrol", "update", f"JobId={late.id}", "TimeLimit=60")
    late.start_again()
    late.expect("run 1 has begun")
    canceled.expect_state("CANCELLED")
    assert canceled.ask("Restarts") == "0"


def test_a_job_with_replica_groups_ends_with_its_third_overrun_in_a_row(slurm):
    job = start_slow_to_stop(slurm, sbatch=SBATCH_FOR_GROUPS)
    # Two earlier runs would have left this.
    (slurm.home / f"everstep-{job.id}/overruns").write_text("\n\n")
    slurm.run("scontrol", "update", f"JobId={job.id}", "EndTime=now+2")
    job.expect("three runs in a row have not stopped")
    (slurm.home / "hurry").touch()
    job.expect_state("TIMEOUT")
    assert job.ask("Restarts") == "0"


def test_the_cache_of_triton_is_private_to_the_node_and_is_deleted(slurm):
    job = start_slow_to_stop(slurm)
    cache = Path(job.log.partition("has begun, with ")[2].split()[0])
    assert slurm.home not in cache.parents
    assert cache.stat().st_mode & 0o777 == 0o700
    finish(slurm, job)
    assert not cache.exists()


NEVER_STEPS = """
import time, torch, everstep as es
memory = es.MemoryCheckpointer({"model": torch.nn.Linear(1, 1)}, directory="resume")
memory.restore()
print("it compiles", flush=True)
time.sleep(1000)
"""


def test_the_job_gives_up_after_three_runs_that_have_stored_nothing(slurm):
    (slurm.home / "never.py").write_text(NEVER_STEPS)
    job = start(slurm, "never.py", nodes=1, STOP_SECONDS=1)
    for run in range(3):
        if run:
            job.start_again()
        job.expect("it compiles", DEADLINE_S)
        slurm.run("scancel", "--signal=USR1", job.id)
    job.expect_state("FAILED")
    assert job.ask("Restarts") == "2"
    assert "3 runs in a row have stored no new checkpoint" in job.log


@pytest.mark.parametrize(
    ("variables", "remedy"),
    [
        ({"MIN_NODES": 2}, "Set MIN_NODES"),
        ({"SPARES": 1}, "Set SPARES"),
        ({"UNSAVED_RUNS_MAX": 0}, "Set UNSAVED_RUNS_MAX"),
    ],
)
def test_a_wrong_variable_ends_the_job_at_once(slurm, variables, remedy):
    job = start(slurm, "my.py", nodes=1, **variables)
    job.expect_state("FAILED")
    assert remedy in job.log
