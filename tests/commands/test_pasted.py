"""What people copy, from our log into a shell or from their browser into an option."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import everstep as es
from everstep.errors import ConfigError, LighthouseRefused
from everstep.link.api.subscription import Subscription
from everstep.link.operate import ask, job_report, job_status
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

JOB = "night run; touch ran"
WAITS = """
import os, sys, time
print("waits", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
"""


def test_the_commands_in_the_agents_log_run_as_they_stand(spawn: Spawner, tmp_path: Path) -> None:
    token = tmp_path / "Bob's token"
    token.touch(mode=0o600)
    token.write_text("a token of a job")
    options = ["--rdzv-id", JOB, "--token-file", f"../{token.name}", "--no-standby"]
    end = tmp_path / "end"
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, WAITS), str(end), as_typed=True)
    wait_until(lambda: "waits" in agent.stdout_path.read_text())

    def paste(name: str) -> str:
        (line,) = re.findall(rf"everstep {name} .*", stderr_of(agent))
        shell = f'everstep() {{ "{sys.executable}" -m everstep.cli "$@"; }}\n{line}'
        done = subprocess.run(
            ["sh", "-c", shell],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert "all workers" in paste("status")
    assert "/jobs/night%20run%3B%20touch%20ran#key=" in paste("page")
    assert not (tmp_path / "ran").exists()
    end.touch()
    assert agent.wait() == 0


@pytest.mark.parametrize("key", ["", "#key=secret"])
def test_the_address_of_a_jobs_dashboard_is_answered_with_what_to_give(key: str) -> None:
    with es.Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        dashboard = f"{lighthouse.url}/jobs/night%20run{key}"
        advice = f"give --lighthouse {lighthouse.address}, and name the job by --job 'night run'"
        where = target(lighthouse=dashboard)
        for request in (job_status, job_report, lambda where: ask(where, "stop")):
            with pytest.raises(ConfigError, match=advice):
                request(where)
        with pytest.raises(ConfigError, match=advice), Subscription(where) as events:
            events.next()
        with pytest.raises(LighthouseRefused, match=advice):
            es.Manager(lighthouse=dashboard, replica_group_id=0).__enter__()
        with pytest.raises(ConfigError, match="is not a lighthouse: check the port, and the path"):
            job_status(target(lighthouse=f"{lighthouse.url}/metrics"))


def test_a_mistyped_option_is_answered_with_its_commands_usage_and_the_nearest_option(spawn):
    process = spawn(["-m", "everstep.cli", "status", "--jsno"])
    assert process.wait() == 2
    assert "usage: everstep status" in process.output()
    assert "unrecognized arguments: --jsno; did you mean --json?" in process.output()
