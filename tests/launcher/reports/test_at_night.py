"""Real jobs that nobody watches: who is told, what they read, and what their commands then do."""

import contextlib
import os
import re
import signal
import urllib.parse

import pytest

from everstep.core.lighthouse.membership.leaving import GRACE_S
from everstep.errors import ConfigError
from everstep.link.operate import ask
from everstep.link.subscribe import target
from tests.launcher.observed_job import (
    PATIENCE_S,
    lighthouse,
    start,
    summary_when,
    wait_for,
)
from tests.launcher.reports.unattended_job import TRAIN, everstep, told
from tests.launcher.workers.plain_scripts import line_of
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.open_lighthouse import OPEN_LIGHTHOUSE
from tests.support.relay import Relay
from tests.support.waiting import wait_until
from tests.support.webhook import SECRET, webhook

__all__ = ["lighthouse"]

pytestmark = pytest.mark.soak


def training(groups):
    return lambda summary: summary["training"] == groups and summary["step"] > 40


def start_two_groups(spawn, folder, lighthouse, *options):
    path = script(folder, TRAIN, "train.py")
    groups = (
        "--node-rank",
        "0",
        "--replica-groups",
        "2",
        "--num-replica-groups",
        "2",
        "--no-standby",
    )
    agent = start(spawn, folder, lighthouse, *groups, *options, path, str(folder))
    wait_until(lambda: (folder / "checkpoints").exists(), PATIENCE_S)
    summary_when(lighthouse, training(2))
    return agent


def test_a_person_is_told_of_a_group_that_is_no_longer_restarted_and_restarts_it(
    spawn, tmp_path, lighthouse
):
    with webhook() as hook:
        agent = start_two_groups(spawn, tmp_path, lighthouse, "--notify", hook.url)
        (tmp_path / "break 1").touch()
        text = told(hook, "group-given-up")
        assert "DEGRADED: 1 of 2 groups" in text
        assert " of 100,000 " in text
        assert "ValueError: &lt;!channel&gt; $(touch ran), train.py:" in text
        assert f"train.py {tmp_path}`" in text
        assert f"dashboard: {lighthouse.url}/jobs/plain" in text
        with pytest.raises(ConfigError, match="no other running group has the state"):
            ask(lighthouse, "kill", group="0")

        (tmp_path / "break 1").unlink()
        restart = re.search("`everstep (restart 1 [^`]*)`", text)[1]
        assert "restarting now" in everstep(spawn, tmp_path, *restart.split())
        summary_when(lighthouse, training(2))
        ask(lighthouse, "stop")
        assert agent.wait(PATIENCE_S) == 0
    assert [post["cause"] for post in hook.posts] == ["group-given-up", "ended"]
    assert hook.posts[-1]["text"].startswith("Everstep: the job was stopped")
    assert SECRET not in agent.output()


def test_a_kill_is_survived_and_a_resume_is_told_though_the_receiver_hangs(
    spawn, tmp_path, lighthouse
):
    with webhook(hangs=True) as hook:
        options = ("--notify", hook.url, "--max-restarts", "5")
        agent = start_two_groups(spawn, tmp_path, lighthouse, *options)
        ask(lighthouse, "kill", group="1")
        wait_for(agent, r"group 1 died \(killed by `everstep kill`.*others went on")
        summary_when(
            lighthouse, lambda it: training(2)(it) and "back after" in it["incidents"][0]["text"]
        )
        wait_for(
            agent, r"INFO \[group 1, .* this group is back, and contributes again from step \d+"
        )
        assert stderr_of(agent).count("this group is back") == 1
        assert hook.posts == []

        for group in "01":
            ask(lighthouse, "kill", group=group, force="1")
        assert "the job resumed from the checkpoint of step" in told(hook, "resumed")
        before = summary_when(lighthouse, training(2))["step"]
        summary_when(lighthouse, lambda summary: summary["step"] > before + 20)
        hook.may_answer.set()
        ask(lighthouse, "stop")
        assert agent.wait(PATIENCE_S) == 0


@pytest.mark.parametrize("how", ["stop", "drain"])
def test_a_job_ends_though_a_group_that_came_back_hangs(spawn, tmp_path, lighthouse, how):
    options = ("--max-restarts", "5", "--term-timeout", "1000")
    agent = start_two_groups(spawn, tmp_path, lighthouse, *options)
    (tmp_path / "hang 1").touch()
    # The job would wait ten minutes before it kills the group.
    ask(lighthouse, "kill", group="1")
    where = f"it hangs in its first steps, at train.py:{line_of(TRAIN)}"
    summary_when(lighthouse, lambda summary: where in summary["groups"][1]["why"])
    ask(lighthouse, how, group="0")
    # The agent needs some time of its own to end on a busy machine.
    assert agent.wait(2 * GRACE_S) == 0
    step = summary_when(lighthouse, lambda summary: summary["ending"])["step"]
    saved = re.search(r"saved step (\d+); the same command resumes from there", stderr_of(agent))
    assert int(saved[1]) == step


def test_one_of_the_agents_tells_that_the_lighthouse_is_gone(spawn, tmp_path):
    server = spawn([*OPEN_LIGHTHOUSE, "--port", "0"])
    where = target(
        lighthouse=server.expect_line("listening", PATIENCE_S).split()[-1], job_id="plain"
    )
    path = script(tmp_path, "import signal; print('up'); signal.pause()")
    mail = f"cat >> {tmp_path}/mail"
    options = ("--no-standby", "--nnodes", "2", "--notify", mail, "--log-level", "debug")
    agents = [start(spawn, tmp_path, where, *options, path) for _ in range(2)]
    for agent in agents:
        wait_for(agent, "this agent's position")
    server.kill()
    server.wait()
    wait_until(lambda: "notified that" in "".join(map(stderr_of, agents)), PATIENCE_S, every_s=0.1)
    for agent in agents:
        assert stderr_of(agent).count("WARNING the lighthouse at") == 1
        agent.kill(signal.SIGTERM)
        agent.wait(PATIENCE_S)
    text = (tmp_path / "mail").read_text()
    assert text.count("Everstep: the lighthouse has been unreachable") == 1
    assert text.count("Everstep: the job was stopped") == 1


def test_notify_goodput_reaches_the_lighthouse_that_evaluates_the_hour(spawn, tmp_path):
    server = spawn([*OPEN_LIGHTHOUSE, "--port", "0"], until_teardown=True)
    address = server.expect_line("listening", PATIENCE_S).split()[-1].removeprefix("http://")
    options = ("--notify", "cat", "--notify-goodput", "0.95", "--no-python", "true")
    with Relay(address) as relay:
        agent = start(spawn, tmp_path, target(lighthouse=relay.address, job_id="plain"), *options)
        assert agent.wait(PATIENCE_S) == 0
    assert '"goodput_min":0.95' in urllib.parse.unquote(b"".join(relay.first_bytes))


def test_a_lighthouse_tells_of_a_job_whose_only_node_has_died(spawn, tmp_path):
    with webhook() as hook:
        server = spawn([*OPEN_LIGHTHOUSE, "--port", "0"], env={"EVERSTEP_NOTIFY": hook.secret_url})
        address = server.expect_line("listening", PATIENCE_S).split()[-1]
        path = script(tmp_path, "import signal; print('up'); signal.pause()")
        agent = start(spawn, tmp_path, target(lighthouse=address), "--no-standby", path)
        agent.expect_line("up", PATIENCE_S)
        agent.kill()
        agent.wait()
        assert "no `everstep run` of this job is connected any more" in told(hook, "stands-still")
        server.kill(signal.SIGTERM)
        assert server.wait() == 0


def test_ctrl_c_says_what_was_saved_and_the_job_stays_listed_by_its_script(spawn, tmp_path):
    path = script(tmp_path, TRAIN, "train.py")
    other = start_agent(
        spawn,
        tmp_path,
        script(tmp_path, "import signal; print('up'); signal.pause()"),
        as_typed=True,
    )
    other.expect_line("up", PATIENCE_S)
    agent = start_agent(
        spawn, tmp_path, "--replica-groups", "2", path, str(tmp_path), as_typed=True
    )
    wait_for(agent, "the job begins at step 0")
    choices = everstep(spawn, tmp_path, "why", code=90)
    assert re.search(r"--job \w+  # \S+train\.py \S+, started \w+ \d+ \d\d:", choices)
    other.kill(signal.SIGTERM)
    other.wait()
    wait_until(lambda: "The job is healthy" in everstep(spawn, tmp_path, "why"), PATIENCE_S)
    (ended,) = re.findall(r"--job (\w+)  # (?!\S+train\.py)", choices)
    assert f"Job {ended} is no longer running" in everstep(spawn, tmp_path, "why", "--job", ended)
    agent.kill(signal.SIGINT)
    assert agent.wait(PATIENCE_S) == 92
    assert re.search(r"saved step \d+; the same command resumes from there\n$", stderr_of(agent))
    assert "STOPPED" in everstep(spawn, tmp_path, "why")
    rows = everstep(spawn, tmp_path, "jobs").splitlines()
    assert re.search(r"STOPPED +[\d,]+ +\d+\.\d% +[\d.]+ s +\S+train\.py", rows[1])
    assert len(rows) == 3


def test_the_sibling_of_a_killed_worker_says_one_line(spawn, tmp_path, lighthouse):
    agent = start_two_groups(spawn, tmp_path, lighthouse, "--nproc-per-node", "2")
    ask(lighthouse, "kill", group="1")
    summary_when(lighthouse, lambda summary: summary["groups"][1]["is_given_up"])
    assert "Traceback" not in stderr_of(agent)
    assert "step boundary" not in stderr_of(agent)
    ask(lighthouse, "stop")
    agent.wait(PATIENCE_S)


def test_the_status_says_why_saves_fail_until_the_folder_is_back(spawn, tmp_path, lighthouse):
    agent = start_two_groups(spawn, tmp_path, lighthouse)
    folder = tmp_path / "checkpoints"
    claims = {path.name for path in folder.glob(".owner-*")}

    def take_the_folder_away():
        """A save may make the folder anew between the two steps."""
        away = folder.rename(tmp_path / f"away {len([*tmp_path.glob('away *')])}")
        claims.update(path.name for path in away.glob(".owner-*"))
        with contextlib.suppress(FileExistsError):
            folder.symlink_to(os.devnull)
        return folder.is_symlink()

    wait_until(take_the_folder_away, PATIENCE_S)
    summary_when(lighthouse, lambda summary: summary["save_failure"])
    for command in ("status", "why"):
        text = everstep(spawn, tmp_path, command, "--lighthouse", lighthouse.url, "--job", "plain")
        assert re.search("DEGRADED: .*checkpoints are failing", text)
        assert f"the latest checkpoint was not written: {folder}" in text
    folder.unlink()
    summary_when(lighthouse, lambda summary: not summary["save_failure"])
    ask(lighthouse, "stop")
    assert agent.wait(PATIENCE_S) == 0
    assert len([*folder.glob(".owner-*")]) == 1


def test_the_status_tells_that_an_operator_has_restarted_a_plain_script(
    spawn, tmp_path, lighthouse
):
    path = script(tmp_path, "import signal; print('up'); signal.pause()")
    agent = start(spawn, tmp_path, lighthouse, "--no-standby", path)
    place = ("--lighthouse", lighthouse.url, "--job", "plain")
    agent.expect_line("up", PATIENCE_S)
    everstep(spawn, tmp_path, "restart", *place)
    agent.expect_line("up", PATIENCE_S)
    for command in ("status", "why"):
        assert "an operator restarted the workers" in everstep(spawn, tmp_path, command, *place)
    assert summary_when(lighthouse, bool)["resumed"] is None
    ask(lighthouse, "stop")
    agent.wait(PATIENCE_S)
