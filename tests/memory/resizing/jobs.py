"""Runs train.py in jobs of several sizes, and checks what they have trained on."""

import collections
import contextlib
import itertools
import json
import os
import signal

import pytest

from tests.memory.resizing import train
from tests.support import proc
from tests.support.kit.agents import start_agent, stderr_of
from tests.support.waiting import wait_until

DEADLINE_S = 240.0
# This is the `per_rank` that train.py needs.
DECLARED = {
    "meter": "sum",
    "progress.ids": "sum",
    "progress.largest": "max",
    "progress.last": "first",
    "progress.losses": "sum",
}


class Jobs:
    """One training, through all of its jobs and nodes."""

    def __init__(self, spawn, folder, environment=None, **options):
        self._spawn = spawn
        self._environment = environment or {}
        self.folder = folder
        self.options = options
        self.agents = []

    def _start(self, *arguments, **changes):
        script = (train.__file__, str(self.folder), json.dumps(self.options | changes))
        agent = start_agent(self._spawn, self.folder, *arguments, *script, **self._environment)
        self.agents.append(agent)
        return agent

    def run(self, ranks, code=0, **changes):
        """Run a job on one node. With `stop`, it gets SIGTERM in that step."""
        agent = self._start("--standalone", "--no-standby", f"--nproc-per-node={ranks}", **changes)
        (self.folder / "agent").write_text(str(agent.pid))
        assert agent.wait(DEADLINE_S) == (92 if "stop" in changes else code), agent.output()
        return self

    def refusal(self, ranks, **changes):
        """Run a job that must end with code 90 and leave the checkpoints. Return its log."""
        before = self._stored()
        self.run(ranks, code=90, **changes)
        assert not before or self._stored() == before
        return self.log()

    def _stored(self):
        return {it: it.read_bytes() for it in self.folder.glob("stored/step-*/[!.]*")}

    def add_node(self, lighthouse, nodes, ranks=1, last_call_s=60, restarts=1):
        sizes = (f"--nnodes={nodes}", f"--nproc-per-node={ranks}", f"--max-restarts={restarts}")
        meeting = ("--lighthouse", lighthouse.url, "--rdzv-id=default", "--local-addr=127.0.0.1")
        name = f"--node-name=node{len(self.agents)}"
        last_call = f"--rdzv-conf=last_call_timeout={last_call_s}"
        return self._start(*sizes, *meeting, name, last_call, "--no-standby")

    def until(self, condition, agent):
        wait_until(lambda: condition() or not agent.is_alive(), DEADLINE_S)
        assert condition(), agent.output()

    def until_held(self, step, ranks, agent):
        self.until(lambda: len(list(self.folder.glob(f"at-{step}-*-of-{ranks}"))) == ranks, agent)

    def release(self, step):
        (self.folder / f"go-{step}").touch()

    def power_off(self, agent):
        for pid in (agent.pid, *(it.pid for it in proc.descendants(agent.pid))):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        agent.wait(DEADLINE_S)

    def wait(self, *agents):
        for agent in agents:
            assert agent.wait(DEADLINE_S) == 0, agent.output()

    def log(self, number=-1):
        return stderr_of(self.agents[number])

    def attempts(self):
        """For each start of the workers that has made a step, return the ranks' lines by step."""
        found = collections.defaultdict(lambda: collections.defaultdict(list))
        for file in sorted(self.folder.glob("steps-*")):
            for line in file.read_text().split("\n")[:-1]:
                found[file.name.split("-")[1]][json.loads(line)["step"]].append(json.loads(line))
        return list(found.values())

    def steps(self):
        """Return the lines of each step's last execution."""
        return {step: lines for it in self.attempts() for step, lines in it.items()}

    def sizes(self):
        sizes = (next(iter(it.values()))[0]["ranks"] for it in self.attempts())
        return [size for size, _ in itertools.groupby(sizes)]

    def repeated_steps(self):
        return [max(one) + 1 - min(other) for one, other in itertools.pairwise(self.attempts())]

    def samples(self, epoch):
        lines = (line for lines in self.steps().values() for line in lines)
        by_replica = {
            (it["step"], it["replica"]): it["ids"] for it in lines if it["epoch"] == epoch
        }
        return sorted(itertools.chain(*by_replica.values()))

    def results(self):
        return [json.loads(it.read_text()) for it in sorted(self.folder.glob("result-*"))]

    def assert_undisturbed(self):
        options = train.Options(**self.options)
        for epoch in range(options.epochs):
            assert self.samples(epoch) == list(range(train.SAMPLES))
        assert self.results()[0]["weights"] == pytest.approx(train.undisturbed(options), abs=1e-9)
        # Only the ranks that read the same batches draw the same random numbers.
        lines = [line for lines in self.steps().values() for line in lines]
        draws = {(it["step"], it["replica"], it["noise"]) for it in lines}
        assert len(draws) == len({it[:2] for it in draws}) == len({it[2] for it in draws})
        assert not any("global batch" in self.log(it) for it in range(len(self.agents)))
