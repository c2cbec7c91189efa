"""An agent and its workers run different releases, as after an upgrade of the installed package."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

import everstep
from tests.releases import recorded
from tests.support.processes import Spawner

pytestmark = [pytest.mark.soak, pytest.mark.cold]
COMMITS = {"0.7.0": "1aaf1cb8", "0.8.0": "e339314b"}
DEADLINE_S = 240.0

# The agent's release comes first in its own path. Its workers have only PYTHONPATH.
AGENT = """
import runpy, sys
sys.path.insert(0, sys.argv.pop(1))
runpy.run_module("everstep.cli", run_name="__main__")
"""
SCRIPT = """
import os, sys, time
import torch
import everstep as es

weight = torch.nn.Parameter(torch.zeros(1))
optimizer = torch.optim.SGD([weight], lr=1.0)
memory = es.MemoryCheckpointer({"optimizer": optimizer}, every_steps=2, **dict(it.split("=") for it in sys.argv[1:]))
for step in memory.steps(12):
    print("step", step)
    weight.grad = -torch.ones(1)
    optimizer.step()
    time.sleep(0.1)
    if step == 9 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
print("weight", weight.item(), es.__version__)
"""


def source_of(release: str, folder: Path) -> str:
    if release == "today":
        return str(Path(everstep.__file__).parents[1])
    command = ["git", "archive", COMMITS[release], "src"]
    found = subprocess.run(command, cwd=recorded.HERE.parents[1], capture_output=True)
    if found.returncode != 0:
        pytest.skip("this checkout lacks the history of the repository")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        archive.extractall(folder / release, filter="data")
    return str(folder / release / "src")


@pytest.mark.parametrize(
    ("of_agent", "of_workers", "arguments", "resumes"),
    [
        ("today", "0.8.0", [], True),
        ("0.8.0", "today", [], True),
        ("today", "0.8.0", ["directory=kept"], True),
        ("0.8.0", "today", ["directory=kept"], True),
        ("today", "0.7.0", [], False),
        ("0.7.0", "today", [], False),
    ],
)
def test_the_job_resumes_from_memory_or_trains_without_it_and_warns(
    of_agent: str,
    of_workers: str,
    arguments: list[str],
    resumes: bool,
    spawn: Spawner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["-c", AGENT, source_of(of_agent, tmp_path), "run", "--standalone", "--no-standby"]
    variables = {"PYTHONPATH": source_of(of_workers, tmp_path), "OMP_NUM_THREADS": "1"}
    job = spawn([*command, "--max-restarts", "1", "train.py", *arguments], env=variables)

    assert job.wait(DEADLINE_S) == 0, job.output()
    version = everstep.__version__ if of_workers == "today" else of_workers
    assert f"weight 12.0 {version}" in job.output()
    assert job.stdout_path.read_text().count("step 0\n") == (1 if resumes else 2)
    warnings = [it for it in job.output().splitlines() if "WARNING" in it and "release" in it]
    # Workers of 0.8 cannot read what a later agent stores.
    is_unreadable = of_workers == "0.8.0" and bool(arguments)
    assert bool(warnings) == (is_unreadable or not resumes), job.output()
