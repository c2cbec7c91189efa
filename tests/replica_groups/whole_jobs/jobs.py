"""Runs a script as users do, and reads what its ranks have printed."""

import json
import os
from pathlib import Path

from tests.support.kit.agents import ROOT, stderr_of

DEADLINE_S = 300.0
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")


class Job:
    def __init__(self, agents):
        self.agents = agents

    def wait(self, deadline_s=DEADLINE_S):
        for agent in self.agents:
            assert agent.wait(deadline_s) == 0, agent.output()
        return self

    @property
    def log(self):
        return "".join(map(stderr_of, self.agents))

    def said(self, event, **fields):
        lines = [it for agent in self.agents for it in agent.stdout_path.read_text().splitlines()]
        said = [json.loads(line[line.index("{") :]) for line in lines if line.endswith("}")]
        return [it for it in said if it.items() >= {"event": event, **fields}.items()]

    def weights(self, ranks):
        """Return the final weights, which so many ranks must have alike."""
        ends = [it["weights"] for it in self.said("end")]
        assert ends == ends[:1] * ranks, self.log
        return ends[0]


def under_torchrun(spawn, processes, *command):
    """Run a script without Everstep, to compare with."""
    runner = str(Path(__file__).with_name("without_finalization.py"))
    arguments = [*TORCHRUN, f"--nproc-per-node={processes}", runner, *map(str, command)]
    # The emulation of GPUs lies on the inherited path.
    paths = filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])
    return Job([spawn(arguments, env={"PYTHONPATH": os.pathsep.join(paths)})]).wait()
