"""Records the directories that the jobs of memory_jobs.py leave, and unpacks them for tests.

A release's archive directories/KIND.tar.xz, or KIND.zip before 0.10, has a directory for each way in
which the job has ended. KIND.json has the weights after each step of an undisturbed job. All jobs
have two ranks.

    stopped      by SIGTERM, after step 6 of 8
    finished     after the 4 steps of one epoch
    rejected     the script has discarded its checkpoints after step 5, and failed
    incomplete   the agent was killed while it wrote step 6, and has left its claim
    damaged      a job has set the damaged step 6 aside, and was stopped after repeating it

Since 0.9, the archive `histories` has directories that several jobs and commands have changed. They
have `keep_every=2`. histories.json has what the release's own next job then did with each.

    kept           stopped after step 6
    pending        `kept`, after `everstep rollback 2`
    rolled-back    `pending`, after a job with a different loss was stopped after step 5
    undo-pending   `rolled-back`, after the undo that the rollback had printed
    undone         `undo-pending`, after a job was stopped after step 7
    resized        `kept`, after a job on one rank was stopped after step 8, or 7 in 0.9
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path

HERE = Path(__file__).resolve().parent
SCRIPT = HERE / "memory_jobs.py"
EPOCHS = 2
# A record must not have these. A trainer's checkpoint has the path of the folder that it ran in.
OWN_PATHS = rb"/(tmp|home|root|work)/"
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "DS_ACCELERATOR": "cpu",
    "HF_HUB_OFFLINE": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
ENDINGS = {
    "ddp": ("stopped", "finished", "rejected", "incomplete", "damaged"),
    "fsdp2": ("stopped", "finished"),
    "stages": ("stopped", "finished"),
    "zero2": ("stopped",),
    "zero3": ("stopped", "finished"),
    "huggingface": ("stopped", "finished"),
    "lightning": ("stopped", "finished"),
}
# The jobs of a history have these variables. OTHER_TRAINING tells its two trainings apart.
WITH_HISTORY = {"MORE_OPTIONS": json.dumps({"keep_every": 2, "resizable": True})}
OTHER_TRAINING = {"TARGET": "-1"}
# A claim has its machine's name, which must not get into the record.
AGENT = """
import runpy, socket
socket.gethostname = lambda: "localhost"
runpy.run_module("everstep.cli", run_name="__main__")
"""
AGENT_THAT_DIES = f"""
import os, re, sys
def die_within_a_write(event, arguments):
    if event == "open" and re.search("step-6.*rank-1", str(arguments[0])):
        os.kill(os.getpid(), 9)
sys.addaudithook(die_within_a_write)
{AGENT}
"""


def unpack(release: str, kind: str, ending: str, directory: Path) -> Path:
    """Create `directory` as a job of this release has left it, and return it."""
    files = (HERE / release / "directories").glob(f"{kind}.*")
    (archive,) = (file for file in files if file.suffix != ".json")
    with tempfile.TemporaryDirectory() as scratch:
        shutil.unpack_archive(archive, scratch)
        return Path(shutil.copytree(Path(scratch, ending), directory))


def undisturbed_weights(release: str, kind: str) -> dict[int, list[float]]:
    """Return the weights after each step of this release's undisturbed job."""
    return weights_in((HERE / release / "directories" / f"{kind}.json").read_text())


def histories(release: str) -> dict[str, dict]:
    """Return each history's next job: its `ranks` and `variables`, and its `lines` of weights."""
    return json.loads((HERE / release / "directories" / "histories.json").read_text())


def weights_in(output: str) -> dict[int, list[float]]:
    """Return the weights after each step that a job has printed."""
    lines = [json.loads(line) for line in output.splitlines() if line.startswith('{"step"')]
    return {line["step"]: line["weights"] for line in lines}


def run(
    folder: Path,
    kind: str,
    *,
    code: int,
    epochs: int = EPOCHS,
    ranks: int = 2,
    stop_at: int | None = None,
    agent: str = AGENT,
    **variables: str,
) -> str:
    """Run a job that must exit with this code, and return its lines about the steps."""
    folder.mkdir(exist_ok=True)
    options = ["--standalone", "--no-standby", f"--nproc-per-node={ranks}", "--max-restarts=0"]
    command = [sys.executable, "-c", agent, "run", *options, str(SCRIPT), kind, str(epochs)]
    environment = os.environ | ENVIRONMENT | {"PAUSE_S": "0.5"} | variables
    lines = []
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
    ) as job:
        for line in filter(weights_in, job.stdout):
            lines.append(line)
            if stop_at in weights_in(line):
                job.send_signal(signal.SIGTERM)
    assert job.returncode == code, (kind, job.returncode)
    assert stop_at is None or stop_at in weights_in(lines[-1]), "the stop came too late"
    return "".join(lines)


def leave_directory(folder: Path, kind: str, ending: str) -> None:
    match ending:
        case "stopped":
            run(folder, kind, code=92, stop_at=6)
        case "finished":
            run(folder, kind, code=0, epochs=1)
        case "rejected":
            run(folder, kind, code=1, DISCARDS_AT="5")
        case "incomplete":
            run(folder, kind, code=-signal.SIGKILL, agent=AGENT_THAT_DIES)
        case "damaged":
            shutil.copytree(folder.with_name("stopped"), folder)
            (part,) = folder.glob("resume/step-6-*/rank-1.*bin")
            part.write_bytes(part.read_bytes()[:-100])
            run(folder, kind, code=92, stop_at=6)


def everstep(folder: Path, *arguments: str) -> str:
    command = [sys.executable, "-c", AGENT, *arguments]
    return subprocess.check_output(command, cwd=folder, text=True)


def pack(archive_path: Path, directories: dict[str, Path]) -> None:
    """Store directories under these names. Unlike zip, this compresses what their files share."""
    with tarfile.open(archive_path, "w:xz") as archive:
        for name, directory in directories.items():
            for file in filter(Path.is_file, directory.rglob("*")):
                assert not re.search(OWN_PATHS, file.read_bytes()), f"{file}: set TMPDIR=/mnt"
            archive.add(directory, name, filter=without_owner)


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def directories_in(scratch: str, names: Iterable[str]) -> dict[str, Path]:
    return {name: Path(scratch, name, "resume") for name in names}


def record(folder: Path, kind: str) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        lines = run(Path(scratch, "undisturbed"), kind, code=0, PAUSE_S="0")
        (folder / f"{kind}.json").write_text(lines)
        for ending in ENDINGS[kind]:
            leave_directory(Path(scratch, ending), kind, ending)
        pack(folder / f"{kind}.tar.xz", directories_in(scratch, ENDINGS[kind]))


def record_histories(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        # The jobs all run in this folder, since the printed undo has its path.
        live = Path(scratch, "live")
        next_jobs = {}

        def keep(name: str, ranks: int = 2, **variables: str) -> None:
            shutil.copytree(live, Path(scratch, name))
            next_jobs[name] = {"ranks": ranks, "variables": WITH_HISTORY | variables}

        run(live, "ddp", code=92, stop_at=6, **WITH_HISTORY)
        keep("kept")
        printed = everstep(live, "rollback", "2", "--folder", "resume")
        keep("pending")
        run(live, "ddp", code=92, stop_at=5, **WITH_HISTORY, **OTHER_TRAINING)
        keep("rolled-back", **OTHER_TRAINING)
        everstep(live, *shlex.split(re.search(r"to undo this, run `everstep (.*)`", printed)[1]))
        keep("undo-pending")
        run(live, "ddp", code=92, stop_at=7, **WITH_HISTORY)
        keep("undone")
        shutil.rmtree(live)
        shutil.copytree(Path(scratch, "kept"), live)
        # A resized job cannot save after its first step, since its schedule is not converted yet.
        run(live, "ddp", code=92, stop_at=8, ranks=1, **WITH_HISTORY)
        keep("resized", ranks=1)

        pack(folder / "histories.tar.xz", directories_in(scratch, next_jobs))
        for name, job in next_jobs.items():
            variables = job["variables"] | {"PAUSE_S": "0"}
            job["lines"] = run(Path(scratch, name), "ddp", code=0, ranks=job["ranks"], **variables)
        (folder / "histories.json").write_text(json.dumps(next_jobs, indent=1) + "\n")


def record_all(folder: Path) -> None:
    folder.mkdir()
    record_histories(folder)
    for kind in ENDINGS:
        record(folder, kind)
