"""Starts job.py again and again, and checks that each start has the weights of its step."""

import json
import re

from tests.support.kit.agents import QUIET, ROOT, start_agent

START_S = 200.0
JOB = str(ROOT / "tests/replica_groups/checkpoints/job.py")


class Starts:
    """The starts of one job. `lines` and `log` are those of the last one."""

    def __init__(self, spawn, tmp_path, folder):
        self._spawn = spawn
        self._folder = folder
        self._tmp_path = tmp_path
        self._weights = {}
        self.last_saved = 0
        self.began_at = None
        self.lines = []
        self.log = ""

    def run(self, steps, *fault, groups=1, ranks=1, options=()):
        """Return the exit code. With `groups=0` the script runs without `everstep run`."""
        launcher = ["--standalone", "--no-standby", "--replica-groups", str(groups)]
        launcher += ["--nproc-per-node", str(ranks), *options]
        script = [JOB, str(self._folder), *map(str, (steps, *fault))]
        if groups:
            job = start_agent(self._spawn, self._tmp_path, *launcher, *script, as_typed=True)
        else:
            job = self._spawn(script, env=QUIET | {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"})
        code = job.wait(START_S)
        self.log = job.stderr_path.read_text()
        found = re.findall(r'\{"event".*?\}', job.stdout_path.read_text())
        self.lines = [json.loads(line) for line in found]
        self._check()
        return code

    def _check(self):
        begins = [line for line in self.lines if line["event"] == "begin"]
        self.began_at = min((line["step"] for line in begins), default=None)
        for line in begins:
            assert line["step"] >= self.last_saved, f"a checkpoint was lost:\n{self.log}"
            if line["step"] == self.began_at > 0:
                assert line["weights"] == self._weights[line["step"]], self.log
        self._weights |= {line["step"]: line["weights"] for line in self.lines}
        saved = re.findall(r"saved \S+/step-(\d+)", self.log)
        self.last_saved = max([self.last_saved, *map(int, saved)])
