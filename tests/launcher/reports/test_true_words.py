"""Real jobs whose figures are compared with what happened, and whose advice is pasted."""

import json
import re
import secrets
import shlex
import signal

import pytest

from tests.launcher.observed_job import PATIENCE_S, wait_for
from tests.launcher.reports.unattended_job import TRAIN, everstep
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

# A group fails once for each of its files `bug GROUP ...`, and then runs the script's last line.
BUGGY = """
import os, pathlib, signal, sys
for bug in pathlib.Path(sys.argv[1]).glob(f"bug {os.environ['REPLICA_GROUP_ID']} *"):
    bug.unlink()
    sys.exit(1)
print("up", flush=True)
"""


def start_buggy(spawn, folder, bugs, *options, then=""):
    for number, group in enumerate(bugs):
        (folder / f"bug {group} {number}").touch()
    command = script(folder, BUGGY + then), str(folder)
    return start_agent(spawn, folder, "--no-standby", "--replica-groups", "2", *options, *command)


def last_job(spawn, folder):
    return max(json.loads(everstep(spawn, folder, "jobs", "--json")), key=lambda job: job["at"])


def test_each_group_of_a_node_has_its_own_count_of_restarts(spawn, tmp_path):
    assert start_buggy(spawn, tmp_path, "011", "--max-restarts", "9").wait(PATIENCE_S) == 0
    assert [group["restarts"] for group in last_job(spawn, tmp_path)["groups"]] == [1, 2]


def test_the_advice_after_a_failed_job_starts_it_again(spawn, tmp_path):
    assert start_buggy(spawn, tmp_path, "01").wait(PATIENCE_S) == 1
    text = everstep(spawn, tmp_path, "why") + everstep(spawn, tmp_path, "why", "1")
    (command,) = set(re.findall("`([^`]*)`", text))
    words = shlex.split(command)
    assert words[:5] == ["cd", str(spawn.working_directory), "&&", "everstep", "run"]
    again = start_agent(spawn, tmp_path, *words[5:])
    assert again.wait(PATIENCE_S) == 0
    assert again.stdout_path.read_text().count("up") == 2


@pytest.mark.soak
def test_the_advice_for_a_job_with_a_token_file_works_when_it_is_pasted(spawn, tmp_path):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(secrets.token_hex(16))
    agent = start_buggy(spawn, tmp_path, "1", "--token-file", str(token), then="signal.pause()")
    agent.expect_line("up", PATIENCE_S)
    wait_until(lambda: last_job(spawn, tmp_path)["groups"][-1]["is_given_up"], PATIENCE_S)
    on_the_dashboard = last_job(spawn, tmp_path)["groups"][1]["next"]
    (restart,) = re.findall("`everstep (restart [^`]*)`", everstep(spawn, tmp_path, "why"))
    assert restart in on_the_dashboard
    everstep(spawn, tmp_path, *shlex.split(restart))
    agent.expect_line("up", PATIENCE_S)
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)


@pytest.mark.soak
def test_a_stopped_job_shows_the_step_that_it_saved_and_loses_no_time(spawn, tmp_path):
    source = TRAIN + "        if step % 10 == 9: print('stepped', file=sys.stderr)\n"
    command = "--no-standby", "--replica-groups", "1", script(tmp_path, source), str(tmp_path)
    for _ in range(2):
        agent = start_agent(spawn, tmp_path, *command)
        wait_for(agent, "stepped")
        everstep(spawn, tmp_path, "stop")
        assert agent.wait(PATIENCE_S) == 0
        shown = last_job(spawn, tmp_path)
        assert f"saved step {shown['step']};" in stderr_of(agent)
        assert shown["groups"][0]["step"] == shown["step"]
    assert shown["lost"]["restarts of the whole job"] < 0.05
