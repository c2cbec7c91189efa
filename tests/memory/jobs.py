"""Runs train.py, and compares its results with those under torchrun."""

import contextlib
import os
import re
from pathlib import Path

import torch

from tests.support import proc
from tests.support.kit.agents import QUIET, ROOT, start_agent

DEADLINE_S = 240.0
SCRIPT = str(ROOT / "tests/memory/train.py")
STEPS = 24


def start(spawn, folder, *arguments, ranks=2, restarts=3, options=()):
    sizes = ("--nproc-per-node", str(ranks), "--max-restarts", str(restarts))
    return start_agent(spawn, folder, *sizes, *options, SCRIPT, str(folder), *arguments)


def run(spawn, folder, *arguments, code=0, **options):
    agent = start(spawn, folder, *arguments, **options)
    assert agent.wait(DEADLINE_S) == code, agent.output()
    return agent


def steps_run(agent):
    return [int(step) for step in re.findall(r"ran (\d+)", agent.stdout_path.read_text())]


def spans(*pairs):
    return [step for first, last in pairs for step in range(first, last + 1)]


def assert_same_as_under_torchrun(spawn, folder, *arguments, ranks=2):
    undisturbed = folder / "undisturbed"
    undisturbed.mkdir()
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    variables = QUIET | {"PYTHONPATH": path, "TMPDIR": str(undisturbed)}
    job = spawn([*torchrun, SCRIPT, str(undisturbed), "--plain", *arguments], env=variables)
    assert job.wait(DEADLINE_S) == 0, job.output()
    # With more than two ranks, DDP adds in another order in a process's first step.
    tolerance = 1e-9 if ranks > 2 else 0.0
    for rank in range(ranks):
        actual, expected = (torch.load(it / f"result{rank}.pt") for it in (folder, undisturbed))
        torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)


def checkpoint_files(agent):
    """Return a path for each file of a checkpoint that the agent or a worker has open."""
    files = {}
    for pid in (*(it.pid for it in proc.descendants(agent.pid)), agent.pid):
        for link in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(FileNotFoundError):
                if "everstep-checkpoint" in os.readlink(link):
                    files[link.stat().st_ino] = link
    return list(files.values())


def checkpoint_mib(agent):
    return sum(file.stat().st_blocks * 512 for file in checkpoint_files(agent)) / (1 << 20)
