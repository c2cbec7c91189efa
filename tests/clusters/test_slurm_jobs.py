"""Batch scripts as people write them for themselves, on a real Slurm cluster."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.clusters.slurm import Job, Slurm, slurm_cluster, submit
from tests.clusters.typed_commands import type_commands
from tests.commands.manual import guide

pytestmark = pytest.mark.extra

ROOT = Path(__file__).parents[2]
TRAIN = f"{ROOT}/examples/train.py --steps 1000000"
SMALL = ("--output=everstep-%j.log", "--export=ALL,EVERSTEP_NO_STANDBY=1,OMP_NUM_THREADS=1")
AT_N5 = "--lighthouse n5:29520 --token-file token"
START_S = 120.0


@pytest.fixture
def slurm() -> Iterator[Slurm]:
    with slurm_cluster() as cluster:
        token = cluster.home / "token"
        token.write_text("a token of 32 characters or more")
        token.chmod(0o600)
        yield cluster


def wrap(slurm: Slurm, command: str, *options: str) -> Job:
    return submit(slurm, *SMALL, *options, f"--wrap={command}")


def start_lighthouse(slurm: Slurm) -> Job:
    command = "everstep lighthouse --bind 0.0.0.0 --token-file token"
    lighthouse = wrap(slurm, command, "--partition=urgent", "--nodelist=n5")
    lighthouse.expect("listening on")
    return lighthouse


def test_the_guide_runs_as_it_is_written(slurm: Slurm) -> None:
    (slurm.home / "examples").symlink_to(ROOT / "examples")
    on_small_nodes = f"sbatch {' '.join(SMALL)} --gpus-per-node=1 --cpus-per-task=1 "

    def run(command: str) -> str:
        return slurm.run("sh", "-c", re.sub("^sbatch ", on_small_nodes, command))

    for step in guide.steps_of(ROOT / "docs/integrations/slurm.md"):
        if step.verb == "power-off":
            slurm.fail(step.argument)
        type_commands(step, run)
    for job_id in ("1", "2"):
        Job(slurm, job_id).expect_state("CANCELLED")


def test_jobs_that_are_submitted_one_for_each_group_train_together(slurm: Slurm) -> None:
    """They even share a node, so its name would not tell them apart."""
    start_lighthouse(slurm)
    command = f"everstep run {AT_N5} --replica-groups 1 --num-replica-groups 2 {TRAIN}"
    without_srun = wrap(slurm, command, "--nodelist=n1")
    with_srun = wrap(slurm, f"srun {command}", "--nodelist=n1")
    without_srun.expect(r"not running in a step of Slurm job \d+.*`srun everstep run")

    def both_train() -> bool:
        status = slurm.run("sh", "-c", f"everstep status {AT_N5} || true")
        rows = [rf"^job-{job.id} +n1 +training" for job in (without_srun, with_srun)]
        return all(re.search(row, status, re.MULTILINE) for row in rows)

    with_srun.wait(both_train, START_S, "both groups train")
    assert "in a step of Slurm job" not in with_srun.log
    assert "spare" not in with_srun.log + without_srun.log


def documented_batch_script(words: str) -> str:
    page = (ROOT / "docs/integrations/slurm.md").read_text()
    (script,) = (it for it in re.findall(r"```bash\n(.*?)```", page, re.S) if words in it)
    return script


def test_the_manuals_batch_script_saves_before_its_time_is_over(slurm: Slurm) -> None:
    script = documented_batch_script("#SBATCH --signal=USR1@120")
    script = script.replace("train.py", TRAIN).replace("-node gpu", "-node 2")
    (slurm.home / "own.sbatch").write_text(script)
    # Slurm sends the signal up to a minute early.
    shorter = ("--time=3", "--signal=USR1@80", "--gpus-per-node=2", "--cpus-per-task=2")
    job = submit(slurm, *SMALL, *shorter, "own.sbatch")
    job.expect_state("FAILED", 180.0)
    assert job.ask("ExitCode") == "92:0"
    left = re.findall(r"leaves the job at step (\d+), as requested", job.log)
    assert (slurm.home / f"checkpoints/step-{max(map(int, left))}").is_dir(), job.log


def test_only_the_first_excluded_nodes_are_drained(slurm: Slurm) -> None:
    """A health check that fails everywhere must not take the whole cluster out of service."""
    start_lighthouse(slurm)
    options = "--replica-groups 1 --cordon-nodes 2 --health-check 'echo too hot; false'"
    job = wrap(slurm, f"srun everstep run {AT_N5} {options} {TRAIN}", "--nodes=3")
    job.expect_state("FAILED")
    drained = slurm.run("sinfo", "--list-reasons", "--Node", "--noheader", "--format=%N %E")
    reasons = dict(line.split(" ", 1) for line in drained.splitlines())
    assert (
        list(reasons.values()) == ["Everstep job default: health check: exit code 1: too hot"] * 2
    )
    assert job.log.count("not cordoned, because the job has excluded 2 before it") == 1
    for commands in re.findall(r"after its repair, run `(.*)` and `(.*)`", job.log):
        slurm.run("sh", "-c", " && ".join(commands))
    assert slurm.run("sinfo", "--list-reasons", "--noheader") == ""
