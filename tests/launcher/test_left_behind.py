"""Under `everstep run`, a group that keeps the others waiting is left behind, and lives on."""

import re
import signal

import pytest

from tests.launcher.observed_job import PATIENCE_S, wait_for
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.ports import reserved_port

UPLOADS = """
import os, sys, time, torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

def upload():
    while not os.path.exists(sys.argv[1]): time.sleep(0.01)

is_last_rank = int(os.environ["RANK"]) + 1 == int(os.environ["WORLD_SIZE"])
with es.Manager(collective_timeout_s=float(sys.argv[2])) as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    for step in manager.steps(1_000_000):
        result = make_step(model, optimizer, torch.ones(2, 4))
        if step == 30 and os.environ["REPLICA_GROUP_ID"] == "0" and is_last_rank:
            upload()
        time.sleep(0.02)
"""
AGENT_IS_HASTIER = "--stuck-timeout 12 --ft-learned-mixed-timeout-floor 6"


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("options", "collective_timeout_s"),
    [
        ("--stuck-timeout 2.5", 300),
        pytest.param("--nproc-per-node 2", 300, marks=pytest.mark.soak),
        # The limits are in the order that steps of minutes give them.
        pytest.param(AGENT_IS_HASTIER, 2.5, marks=pytest.mark.soak),
    ],
)
def test_a_group_that_uploads_for_too_long_is_told_its_line_and_catches_up(
    spawn, tmp_path, options, collective_timeout_s
):
    uploaded = tmp_path / "uploaded"
    words = f"--standalone --no-standby --replica-groups 2 --max-restarts 0 {options}".split()
    arguments = script(tmp_path, UPLOADS, "train.py"), str(uploaded), str(collective_timeout_s)
    agent = start_agent(spawn, tmp_path, *words, *arguments, as_typed=True)
    wait_for(agent, "The others continue without this group")
    assert re.search(
        r"step 31\] train.py:7: no progress .*\(timeout .*manager.section", stderr_of(agent)
    )
    uploaded.touch()
    wait_for(agent, "this group is back")
    assert "died" not in stderr_of(agent)
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)


@pytest.mark.soak
@pytest.mark.parametrize(("upload_s", "is_uploaded"), [(12, True), (10_000, False)])
def test_the_end_of_the_job_neither_cuts_an_upload_short_nor_waits_for_a_hang(
    spawn, tmp_path, upload_s, is_uploaded
):
    source = UPLOADS.replace("1_000_000", "35").replace(
        "while not os.path.exists(sys.argv[1]): time.sleep(0.01)",
        f"time.sleep({upload_s}); open(sys.argv[1], 'w').close()",
    )
    uploaded = tmp_path / "uploaded"
    options = "--replica-groups 2 --max-restarts 1 --stuck-timeout 2.5 --stuck-kill-timeout 20"
    arguments = script(tmp_path, source), str(uploaded), "300"
    agent = start_agent(spawn, tmp_path, *options.split(), *arguments, as_typed=True)
    assert agent.wait(PATIENCE_S) == 0, agent.output()
    assert uploaded.exists() == is_uploaded, agent.output()


@pytest.mark.soak
def test_the_kill_names_the_line_of_the_rank_that_hangs(spawn, tmp_path):
    options = "--standalone --replica-groups 2 --nproc-per-node 2 --max-restarts 1"
    limits = "--stuck-timeout 4 --stuck-kill-timeout 6"
    arguments = script(tmp_path, UPLOADS, "train.py"), str(tmp_path / "never"), "300"
    agent = start_agent(spawn, tmp_path, *f"{options} {limits}".split(), *arguments, as_typed=True)
    wait_for(agent, "This process is exiting")
    assert "] train.py:7: no progress for " in stderr_of(agent)
    wait_for(agent, "this group is back")
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)


def test_nodes_with_different_limits_get_a_warning(spawn, tmp_path):
    path = script(tmp_path, "pass")
    with reserved_port() as port:
        options = f"--no-standby --nnodes 2 --master-addr 127.0.0.1 --master-port {port}"
        agents = [
            start_agent(spawn, tmp_path, *f"{options} {own}".split(), path)
            for own in ("--node-rank 0", "--node-rank 1 --stuck-timeout 60")
        ]
        assert [agent.wait(PATIENCE_S) for agent in agents] == [0, 0]
    assert stderr_of(agents[0]).count("the job's nodes differ in --stuck-timeout,") == 1
