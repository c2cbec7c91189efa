"""Under `everstep run`, a group that keeps the others waiting is left behind, and lives on."""

import re
import signal

import pytest

from tests.kit.agents import script, start_agent, stderr_of
from tests.launcher.workers.test_step_watch import PATIENCE_S, wait_for

UPLOADS = """
import os, sys, time, torch
import everstep as es
from tests.kit.loop import make_step, wrap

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
    wait_for(agent, "The others go on without this group")
    assert re.search(r"\] train.py:7: no progress .*\(limit .*manager.section", stderr_of(agent))
    uploaded.touch()
    wait_for(agent, "this group is back")
    assert "died" not in stderr_of(agent)
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)
