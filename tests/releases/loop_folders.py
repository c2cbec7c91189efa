"""Unpacks the folders that converted scripts and `manager.epochs()` of release 0.10 have left.

0.10.0/loops/train.py.txt is their script, and loop_jobs.py its native port.
KIND.tar.xz has the Checkpointer's folder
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
import shutil
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
SCRIPT = HERE / "loop_jobs.py"


class Job(NamedTuple):
    """The arguments of the recorded script."""

    style: str
    loop: str
    ending: str


# These jobs stop after the second of the four batches of their second epoch.
STOPPED = {
    "converted-enumerate": Job("converted", "enumerate", "stop"),
    "converted-epochs": Job("converted", "epochs", "stop"),
    "converted-steps": Job("converted", "steps", "stop"),
    # These two lack rank 0's `best`, and have counted seven iterations for their six steps.
    "converted-enumerate-by-rank-1": Job("converted", "enumerate", "rank-0-first"),
    "converted-steps-by-rank-1": Job("converted", "steps", "rank-0-first"),
    "native-enumerate": Job("native", "enumerate", "stop"),
    "native-epochs": Job("native", "epochs", "stop"),
}
# With two groups, rank 1 keeps the job's state, and rank 0's objects get a folder of their own. With
# one group, there is one folder, which has `ema` under `everstep.own_parts`.
FAILED = {
    "final-of-two-groups": Job("converted", "enumerate", "fail"),
    "final-of-one-group": Job("converted", "enumerate", "fail"),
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
    return [
        line["state"]
        for line in lines_in(output)
        if line.get("step") == step and "is_before" not in line
    ]


def resumed_states(output: str) -> list[dict[str, Any]]:
    """Return each rank's objects before its first step."""
    lines = [line for line in lines_in(output) if "is_before" in line]
    return [line["state"] for line in lines if line["step"] == lines[0]["step"]]


def run_in(output: str) -> dict[str, Any]:
    """Return a job's run, as KIND.json has it."""
    steps = {}
    for line in lines_in(output):
        if "batch" in line:
            place = {key: line[key] for key in ("step", "epoch", "batch")}
            first = place | {"samples": [], "model": line["state"]["model"]}
            steps.setdefault(line["step"], first)["samples"].append(line["samples"])
    return {"steps": list(steps.values()), "end": states_after(None, output)}
