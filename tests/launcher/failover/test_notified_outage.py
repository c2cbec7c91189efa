"""A person is told at once when a job has lost most of its voters, whichever nodes are left."""

import pytest

from tests.launcher.observed_job import PATIENCE_S, wait_for
from tests.support.kit.agents import script, start_agent
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until
from tests.support.webhook import webhook

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("nodes", [3, 4], ids=["a voter", "no voter"])
def test_the_node_that_came_last_tells_when_all_others_have_died(spawn, tmp_path, nodes):
    path = script(tmp_path, "import signal; print('up'); signal.pause()")
    with reserved_port() as port, webhook() as hook:
        rendezvous = f"--failover --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port}"
        options = (
            f"--nnodes {nodes} {rendezvous} --no-standby --notify {hook.url} --log-level debug"
        )
        agents = []
        for _ in range(nodes):
            agents.append(start_agent(spawn, tmp_path, *options.split(), path, as_typed=True))
            wait_for(agents[-1], "this agent's position")
        *others, last = agents
        last.expect_line("up", PATIENCE_S)
        wait_for(last, "any node of this job may fail")
        if nodes == 4:
            wait_for(last, "position in the notification order is 0")
        for agent in others:
            agent.kill()
            agent.wait(PATIENCE_S)

        wait_until(lambda: hook.texts("lighthouse-gone"), PATIENCE_S, every_s=0.1)
        last.kill()
        last.wait(PATIENCE_S)
        [text] = hook.texts("lighthouse-gone")
        assert "everstep force-lead" in text
