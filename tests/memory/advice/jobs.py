"""Runs a script that uses training.py, through jobs of several sizes."""

import json
import textwrap

import pytest

from tests.support.kit.agents import QUIET, ROOT, script, start_agent, stderr_of

DEADLINE_S = 120.0
HEAD = """\
import os, random, torch, everstep as es
from torch.utils.data import DataLoader, IterableDataset
from tests.memory.advice.training import *
os.chdir({folder!r})
IS_LATER_JOB = os.path.exists("later")
model, optimizer = build()
objects = {{"model": model, "optimizer": optimizer}}
result = []
"""
TAIL = "\nfinish(model, result)\n"


class Training:
    """One training, in a folder of its own."""

    def __init__(self, spawn, folder, source):
        self._spawn = spawn
        self.folder = folder
        self.source = textwrap.dedent(source)
        # These are of the latest job.
        self.code = None
        self.log = ""
        self._nodes = 0
        self._path = None
        folder.mkdir()

    def _script(self):
        return script(self.folder, HEAD.format(folder=str(self.folder)) + self.source + TAIL)

    def attempt(self, ranks=1, disturbance=""):
        """Run a job, however it ends. `disturbance` is as in training.py."""
        (self.folder / "disturbance").unlink(missing_ok=True)
        if disturbance:
            (self.folder / "disturbance").write_text(disturbance)
        options = ("--standalone", "--no-standby", "--max-restarts=1", f"--nproc-per-node={ranks}")
        agent = start_agent(
            self._spawn, self.folder, *options, self._script(), ACCELERATE_USE_CPU="true"
        )
        (self.folder / "agent").write_text(str(agent.pid))
        self.code = agent.wait(DEADLINE_S)
        self.log = stderr_of(agent)
        (self.folder / "later").touch()
        return self

    def run(self, ranks=1, disturbance="", code=0):
        self.attempt(ranks, disturbance)
        assert self.code == (92 if disturbance.startswith("stop") else code), self.log
        return self

    def add_node(self, lighthouse, last_call_s, restarts=0):
        """Start a node of a job for one or two nodes."""
        self._nodes += 1
        sizes = ("--nnodes=1:2", "--nproc-per-node=1", f"--max-restarts={restarts}", "--no-standby")
        meeting = ("--lighthouse", lighthouse.url, "--rdzv-id=default", "--local-addr=127.0.0.1")
        own = (f"--node-name=node{self._nodes}", f"--rdzv-conf=last_call_timeout={last_call_s}")
        self._path = self._path or self._script()
        words = (*sizes, *meeting, *own, self._path)
        return start_agent(self._spawn, self.folder, *words, ACCELERATE_USE_CPU="true")

    @property
    def result(self):
        return json.loads((self.folder / "result.json").read_text())

    def undisturbed(self):
        """Return the result of the present script in a single process, without a launcher."""
        plain = Training(self._spawn, self.folder / "undisturbed", self.source)
        job = self._spawn([plain._script()], env=QUIET | {"PYTHONPATH": str(ROOT)})
        assert job.wait(DEADLINE_S) == 0, job.output()
        return plain.result

    def assert_undisturbed(self):
        assert self.result == pytest.approx(self.undisturbed(), abs=1e-9), self.log
        assert "may be wrong" not in self.log
