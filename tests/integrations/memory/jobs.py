"""Runs a trainer's script under a real agent, and compares it with a run that has no adapter.

A *plan* is a dict of the script's settings. `kills` lists the steps after which a rank is killed,
and `stop` is the step after which the job gets SIGTERM. A weight turns NaN once after each step in
`faults`, and in every attempt after the step `diverges`.
"""

import json
import os
import re
import sys
import tempfile
import uuid

from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import job_status
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.integrations.memory import fork_server
from tests.support.kit.agents import ROOT, start_agent, stderr_of

DEADLINE_S = 300.0
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "DS_ACCELERATOR": "cpu",
    "HF_HUB_OFFLINE": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
# These are parts of the warnings that a correct script must not get.
COMPLAINTS = ("differs from its first", "would not restore", "does not call", "not exact")


def serve(spawn, script, **variables):
    """Start the fork server for this script, and return its address."""
    address = f"everstep-test-{uuid.uuid4()}"
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
    arguments = ["-m", fork_server.__name__, "serve", address, f"{__package__}.{script}"]
    environment = ENVIRONMENT | {"PYTHONPATH": path} | variables
    server = spawn(arguments, env=environment, until_teardown=True)
    server.expect_line("listening", DEADLINE_S)
    return address


class Jobs:
    def __init__(self, spawn, folder, address):
        self._spawn = spawn
        self._address = address
        self.folder = folder

    def run(self, name="job", code=0, ranks=1, **plan):
        """Run a job in the folder of this name, and return its log."""
        restarts = plan.get("restarts", len(plan.get("kills", ())))
        options = ["--standalone", f"--nproc-per-node={ranks}", f"--max-restarts={restarts}"]
        agent = self.start(options, name, **plan)
        assert agent.wait(DEADLINE_S) == code, agent.output()
        return stderr_of(agent)

    def start(self, options, name="job", agent_file="agent", **plan):
        """Start one node. Its agent's process id is written to `agent_file`."""
        folder = self.folder / name
        (folder / "out").mkdir(parents=True, exist_ok=True)
        worker = [sys.executable, "-S", fork_server.__file__, "work", self._address]
        worker.append(json.dumps(plan | {"folder": str(folder), "agent_file": agent_file}))
        options = [*options, "--no-standby", "--no-python"]
        # A DataLoader's workers bind sockets in TMPDIR, and such a path has at most 107 bytes.
        scratch = tempfile.mkdtemp(dir=self.folder.parent)
        agent = start_agent(self._spawn, folder, *options, *worker, TMPDIR=scratch)
        (folder / agent_file).write_text(str(agent.pid))
        return agent

    def final_summary(self, **plan):
        """Run a job, and return the summary that its lighthouse has at the end."""
        with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
            agent = self.start(["--lighthouse", running.url, "--rdzv-id", "job"], **plan)
            assert agent.wait(DEADLINE_S) == 0, agent.output()
            return job_status(target(lighthouse=running.address, job_id="job"))["summary"]

    def starts(self):
        """Return the number of steps before each attempt's first."""
        return [int(it) for it in (self.folder / "job/starts").read_text().split()]

    def results(self, name="job"):
        files = sorted((self.folder / name).glob("result-*"))
        assert files
        return [json.loads(it.read_text()) for it in files]

    def assert_undisturbed(self, **plan):
        self.run("plain", plain=True, **plan)
        for actual, expected in zip(self.results(), self.results("plain"), strict=True):
            for key in expected:
                assert actual[key] == expected[key], f"{key}:\n{actual[key]}\n{expected[key]}"

    def assert_kills_change_nothing(self, kills, **plan):
        log = self.run(kills=kills, **plan)
        assert self.starts() == [0, *kills], (self.starts(), log)
        self.assert_undisturbed(**plan)
        assert len(re.findall("matches its first execution in.* batch", log)) == len(kills), log
        assert not [line for line in log.splitlines() if any(it in line for it in COMPLAINTS)], log
        return log

    def assert_broken_weights_end_the_attempt(self, late_step=10, **plan):
        self.run(faults=[3], restarts=1, **plan)
        self.run("plain", plain=True, **plan)
        assert self.starts() == [0, 3]
        assert self.results()[0]["weights"] == self.results("plain")[0]["weights"]

        # The training ends before the second check of a save.
        log = self.run(
            "diverging", code=93, diverges=late_step, restarts=3, directory="resume", **plan
        )
        assert f"again after the job has gone back to step {late_step}" in log, log
        assert f"saved step {late_step};" in log
        assert not list(self.folder.glob("diverging/result-*"))

    def assert_stop_changes_nothing(self, **plan):
        self.run(code=92, stop=6, directory="resume", **plan)
        assert not list(self.folder.glob("job/result-*"))
        self.run(directory="resume", **plan)
        # Another rank may have begun its next step before it learned of the signal.
        assert self.starts() in ([0, 7], [0, 8]), self.starts()
        self.assert_undisturbed(**plan)
        assert "this training has finished" in self.run(code=90, directory="resume", **plan)
