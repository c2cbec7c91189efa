"""Runs the jobs of loop_jobs.py for a record, and unpacks the folders that they have left.

A release's loops/train.py.txt is the script. KIND.tar.xz has the Checkpointer's folder
`checkpoints`, or the folders `everstep-final` and `everstep-final-rank0-only`, whose names have
lost their times. KIND.json has what the script itself has printed, so no reader of checkpoints has
had a part in it:

    step          the step that the folders have
    stored        each rank's objects after that step
    undisturbed   the run of a job that was never stopped
    resumed       the run of the release's own next job, for the kinds in STOPPED

A *run* has `steps`, with each step's epoch and batch, each rank's samples and the model after it.
Its `end` has each rank's objects after the loop.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
SCRIPT = HERE / "loop_jobs.py"


class Job(NamedTuple):
    """The options of `everstep run`, and the arguments of the script."""

    options: str
    style: str
    loop: str
    ending: str

    def arguments(self, script: Path) -> list[str]:
        options = [*self.options.split(), "--nproc-per-node=2", "--no-standby", "--max-restarts=0"]
        return [*options, str(script), self.style, self.loop, self.ending]


# These jobs stop after the second of the four batches of their second epoch.
STOPPED = {
    "converted-enumerate": Job("--job-ranks", "converted", "enumerate", "stop"),
    "converted-epochs": Job("--job-ranks", "converted", "epochs", "stop"),
    "converted-steps": Job("--job-ranks", "converted", "steps", "stop"),
    # These two lack rank 0's `best`, and have counted seven iterations for their six steps.
    "converted-enumerate-by-rank-1": Job("--job-ranks", "converted", "enumerate", "rank-0-first"),
    "converted-steps-by-rank-1": Job("--job-ranks", "converted", "steps", "rank-0-first"),
    "native-enumerate": Job("--replica-groups=auto", "native", "enumerate", "stop"),
    "native-epochs": Job("--replica-groups=auto", "native", "epochs", "stop"),
}
# With two groups, rank 1 keeps the job's state, and rank 0's objects get a folder of their own. With
# one group, there is one folder, which has `ema` under `everstep.own_parts`.
FAILED = {
    "final-of-two-groups": Job("--job-ranks", "converted", "enumerate", "fail"),
    "final-of-one-group": Job("--job-ranks --replica-groups=1", "converted", "enumerate", "fail"),
}
JOBS = STOPPED | FAILED


def unpack(release: str, kind: str, folder: Path) -> dict[str, Any]:
    """Put the job's folders into `folder`, and return the content of its KIND.json."""
    shutil.unpack_archive(HERE / release / "loops" / f"{kind}.tar.xz", folder)
    return json.loads((HERE / release / "loops" / f"{kind}.json").read_text())


def lines_in(output: str) -> list[dict[str, Any]]:
    """Return what the script has printed, in the order of the ranks."""
    lines = [json.loads(line) for line in output.splitlines() if line.startswith('{"rank"')]
    return sorted(lines, key=lambda line: line["rank"])


def states_after(step: int | None, output: str) -> list[dict[str, Any]]:
    """Return each rank's objects after this step, or for None after the loop."""
    return [line["state"] for line in lines_in(output) if line.get("step") == step]


def run_in(output: str) -> dict[str, Any]:
    """Return a job's run, as KIND.json has it."""
    steps = {}
    for line in lines_in(output):
        if "step" in line:
            place = {key: line[key] for key in ("step", "epoch", "batch")}
            first = place | {"samples": [], "model": line["state"]["model"]}
            steps.setdefault(line["step"], first)["samples"].append(line["samples"])
    return {"steps": list(steps.values()), "end": states_after(None, output)}


def output_of(job: Job, folder: Path) -> str:
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "everstep.cli", "run", *job.arguments(SCRIPT)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)
    assert done.returncode == int(job.ending == "fail"), (job, done.returncode)
    return done.stdout


def leave_folders(kind: str, scratch: Path) -> tuple[dict[str, Path], dict[str, Any]]:
    """Run a job in `scratch`. Return its folders by their recorded names, and its KIND.json."""
    job, folder = JOBS[kind], scratch / "job"
    output = output_of(job, folder)
    step = len(run_in(output)["steps"])
    if kind in FAILED:
        folders = {re.sub(r"-\d+-\d+", "", it.name): it for it in folder.glob("everstep-final-*")}
        expected = {"stored": states_after(None, output), "undisturbed": run_in(output)}
        return folders, {"step": step} | expected

    assert step == 6, "the stop came at another step"
    shutil.copytree(folder, scratch / "resumed")
    expected = {"step": step, "stored": states_after(step, output)}
    for name in ("undisturbed", "resumed"):
        expected[name] = run_in(output_of(job._replace(ending="finish"), scratch / name))
    return {"checkpoints": folder / "checkpoints"}, expected
