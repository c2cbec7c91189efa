"""examples/slurm/train.sbatch on a real Slurm cluster: what the manual promises is what happens."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clusters.slurm import Job, Slurm, slurm_cluster, submit
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "examples/slurm/train.sbatch"
REFERENCE = ROOT / "docs/reference/clusters.md"
FUNCTION = re.compile(r"^train\(\) \{.*?^\}\n", re.MULTILINE | re.DOTALL)
SMALL = (
    "--gpus-per-node=1",
    "--cpus-per-task=1",
    "--export=ALL,EVERSTEP_NO_STANDBY=1,OMP_NUM_THREADS=1",
)
EPOCH = r"epoch (\d+) step (\d+)"
START_S = 120.0  # five nodes import torch on this machine
LEAVES_S = 45.0  # on a busy machine; Slurm would kill it after 60 s
RESUMES = r"the job resumes at step (\d+)"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Slurm]:
    with slurm_cluster() as slurm:
        text = SCRIPT.read_text()
        # The script lies elsewhere. And looking for dead nodes every 3 s, not every minute.
        for old, new in (("examples/train.py", f"{ROOT}/examples/train.py"), ("$((60 +", "$((3 +")):
            assert old in text
            text = text.replace(old, new)
        (slurm.home / "train.sbatch").write_text(text)
        yield slurm


@pytest.fixture
def slurm(cluster: Slurm) -> Iterator[Slurm]:
    """With no job, before and after."""
    yield cluster
    cluster.run("scancel", "--user=root")
    wait_until(lambda: not cluster.run("squeue", "--noheader"), 60.0)
    cluster.repair()


def test_a_job_outlives_a_node_and_is_queued_again_when_too_few_are_left(slurm: Slurm) -> None:
    job = submit(slurm, "--nodes=1-3", *SMALL, "train.sbatch")
    epoch = int(job.expect(EPOCH, START_S)[1])
    slurm.fail("n3")
    assert int(job.expect(EPOCH)[1]) == epoch + 1
    wait_until(lambda: job.ask("NumNodes") == "2")
    job.expect(EPOCH)
    slurm.fail("n1")
    job.expect_state("PENDING", START_S)
    job.start_again()
    assert int(job.expect(RESUMES)[1]) > 0
    job.expect(EPOCH)
    assert job.ask("NodeList") == "n2"


@pytest.mark.parametrize("end", ["CANCELLED", "PENDING"])
def test_a_job_trains_on_without_its_first_node_and_still_ends_or_is_queued_again(
    slurm: Slurm, end: str
) -> None:
    job = submit(slurm, "--nodes=2-3", *SMALL, "train.sbatch")
    job.expect(EPOCH, START_S)
    job.wait(lambda: "any node of this job may fail" in job.log, START_S, "three voters")
    folder = slurm.home / f"everstep-{job.id}"
    slurm.fail("n1")
    job.wait((folder / "ended/n1").exists, START_S, "the others learn of the death from Slurm")

    def epochs() -> int:
        return sum(len(re.findall(EPOCH, log.read_text())) for log in folder.glob("n?.log"))

    before = epochs()
    job.wait(lambda: epochs() >= before + 2, START_S, "two more epochs")
    assert (job.ask("JobState"), job.ask("Restarts")) == ("RUNNING", "0")
    if end == "PENDING":
        slurm.run("scancel", "--signal=TERM", job.id)
    else:
        slurm.run(*job.log.splitlines()[0].replace(" status ", " stop ").split())
    job.expect_state(end, START_S)


def test_an_agent_that_is_killed_starts_again_on_its_node(slurm: Slurm) -> None:
    job = submit(slurm, "--nodes=2", *SMALL, "train.sbatch")
    job.expect(EPOCH)
    (agent,) = slurm.processes("n2", "everstep run")
    os.kill(agent, signal.SIGKILL)
    job.expect(r"^n2 .*copied the state")
    job.expect(EPOCH)


def test_a_spare_node_takes_a_place_in_whichever_group_lost_one(slurm: Slurm) -> None:
    """The manual's function for groups on several nodes, and a script that shards its model over them."""
    found = FUNCTION.search(REFERENCE.read_text())
    assert found is not None
    train = found[0].replace("--nproc-per-node gpu", "--nproc-per-node 1")
    (slurm.home / "spare.sbatch").write_text(
        FUNCTION.sub(lambda _: train, (slurm.home / "train.sbatch").read_text())
    )
    script = (f"{ROOT}/examples/fsdp.py", "1000000")
    job = submit(slurm, "--partition=urgent", "--nodes=5", *SMALL, "spare.sbatch", *script)
    job.expect("groups 2$", START_S)
    slurm.fail("n4")
    job.expect(r"^n\d .* it moves to group 1$")
    job.expect("groups 2$", START_S)


def test_a_spare_node_takes_the_place_of_one_that_is_a_whole_group(slurm: Slurm) -> None:
    """As the manual says."""
    text = (slurm.home / "train.sbatch").read_text()
    assert text.count("nodes=$SLURM_STEP_NUM_NODES") == 1
    (slurm.home / "whole.sbatch").write_text(text.replace("nodes=$SLURM_STEP_NUM_NODES", "nodes=2"))
    job = submit(slurm, "--nodes=2-3", *SMALL, "--gpus-per-node=2", "whole.sbatch")
    spare = job.expect(r"^(n\d) .*spare", START_S)[1]  # the last to come
    job.expect(EPOCH, START_S)
    slurm.fail("n3" if spare == "n2" else "n2")
    job.expect(rf"^{spare} .*this node is replica group [01]")
    job.expect(rf"^{spare} .*copied the state", START_S)
    job.expect(EPOCH)


# What makes it leave, after options of its own.
LEAVES = {
    "its time is over": ("--time=2 --signal=TERM@45", ""),  # Slurm sends that up to a minute early
    "another job takes its nodes": (
        "",
        "sbatch --partition=urgent --nodelist=n[1-3] --exclusive --wrap=true --comment=",
    ),
    "the user wants it": ("", "scancel --signal=TERM "),
    "the operator wants it": ("", "scontrol requeue "),
}


@pytest.mark.parametrize("why", LEAVES)
def test_a_job_that_must_leave_resumes_where_it_was(slurm: Slurm, why: str) -> None:
    options, command = LEAVES[why]
    job = submit(slurm, "--nodes=2", *SMALL, *options.split(), "train.sbatch")
    job.expect(EPOCH)
    if command:
        slurm.run(*f"{command}{job.id}".split())
    job.expect_state("PENDING", LEAVES_S if command else 120.0)
    saved, epochs = _saved_where_it_left(job), len(re.findall(EPOCH, job.log))
    job.start_again()
    assert int(job.expect(RESUMES)[1]) == saved
    assert int(job.expect(EPOCH)[1]) == epochs


def test_scancel_ends_a_job_after_its_checkpoint(slurm: Slurm) -> None:
    job = submit(slurm, "--nodes=2", *SMALL, "train.sbatch")
    job.expect(EPOCH)
    slurm.run("scancel", job.id)
    job.expect_state("CANCELLED", LEAVES_S)
    _saved_where_it_left(job)


def _saved_where_it_left(job: Job) -> int:
    """The step at which its last group left, as asked: none trains on until Slurm kills it."""
    saved, left = (
        max(int(step) for step in re.findall(pattern, job.log))
        for pattern in (r"saved \S*/step-(\d+)", r"leaves the job at step (\d+), as requested")
    )
    assert saved == left
    return saved


LONG_LINES = """
import os
for _ in range(200):
    print(os.environ["SLURM_NODEID"] * 3000, flush=True)
"""


def test_the_log_does_not_mix_the_lines_of_two_nodes(slurm: Slurm) -> None:
    (slurm.home / "lines.py").write_text(LONG_LINES)
    job = submit(slurm, "--nodes=2", *SMALL, "train.sbatch", "lines.py")
    job.expect_state("COMPLETED")
    for number, node in enumerate(("n1 ", "n2 ")):
        said = "".join(
            line.removeprefix(node) for line in job.log.splitlines() if line.startswith(node)
        )
        assert said.count(str(number) * 3000) == 200


# The second attempt waits for the signal that queues the job again.
FAILS = """
import os, signal
if os.environ.get("SLURM_RESTART_COUNT", "0") == "0" and os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    signal.pause()
open("/no/such/data")
"""


def test_a_job_that_gets_nowhere_after_a_requeue_is_run_five_times_and_ends(slurm: Slurm) -> None:
    (slurm.home / "fails.py").write_text(FAILS)
    arguments = ("train.sbatch", "--no-progress-timeout=1", "fails.py")
    job = submit(slurm, "--nodes=2", *SMALL, *arguments)
    job.expect(r"FileNotFoundError")
    slurm.run("scancel", "--signal=TERM", job.id)
    job.start_again()
    job.expect_state("FAILED", 3 * START_S)
    for _ in range(5):
        job.expect("ERROR .* the job has made no progress in")


def test_a_task_of_an_array_shares_a_node_and_leaves_alone(slurm: Slurm) -> None:
    array = slurm.run(
        "sbatch", "--parsable", "--nodes=1", "--nodelist=n1", "--array=0-1", *SMALL, "train.sbatch"
    )
    ids = slurm.run("squeue", "--noheader", "--array", "--format=%A").split()
    assert len(ids) == 2
    assert array in ids  # the last task has the array's own id
    for job in [Job(slurm, job_id) for job_id in ids]:
        job.expect(EPOCH)
        assert job.ask("NodeList") == "n1"
    slurm.run("scancel", "--signal=TERM", f"{array}_1")
    first, last = Job(slurm, f"{array}_0"), Job(slurm, f"{array}_1")
    last.expect_state("PENDING", LEAVES_S)
    assert first.ask("JobState") == "RUNNING"


def test_a_job_that_is_done_ends_also_in_an_interactive_allocation(slurm: Slurm) -> None:
    train = ("train.sbatch", f"{ROOT}/examples/train.py", "--epochs")
    job = submit(slurm, "--nodes=2", *SMALL, *train, "1")
    job.expect_state("COMPLETED")
    command = (*_salloc_of_the_manual(), "bash", *train, "2")
    said = slurm.run(
        "env", "EVERSTEP_NO_STANDBY=1", "OMP_NUM_THREADS=1", *command, timeout_s=START_S
    )
    assert re.search(EPOCH, said)


def test_the_manuals_interactive_allocation_gives_the_workers_all_cpus(slurm: Slurm) -> None:
    (slurm.home / "cpus.py").write_text(
        "import os; print('CPUs:', os.environ['SLURM_CPUS_ON_NODE'])"
    )
    said = slurm.run(*_salloc_of_the_manual(), "bash", "train.sbatch", "cpus.py", timeout_s=START_S)
    assert re.findall(r"CPUs: (\d+)", said) == ["2", "2"]


def _salloc_of_the_manual() -> list[str]:
    """Return its words, for nodes with two CPUs and one GPU."""
    (line,) = re.findall(r"`(salloc .*?)`", REFERENCE.read_text())
    return line.replace("-node=8", "-node=1").replace("-task=64", "-task=2").split()
