"""A node that the lighthouse sends to other replica groups starts their workers."""

from everstep.link.operate import ask
from tests.launcher.observed_job import PATIENCE_S, lighthouse
from tests.support.kit.agents import QUIET, script

__all__ = ["lighthouse"]

# The agent only passes the names of the GPUs on, so they need not exist.
AGENT_WITH_TWO_GPUS = """
import dataclasses, os, sys
from everstep.launcher.config.settings import settings_of
from everstep.launcher.run import run

settings = settings_of(sys.argv[1:], os.environ)
sys.exit(run(dataclasses.replace(settings, devices=(("0",), ("1",)))))
"""

WORKER = """
import os, threading
os.write(1, os.path.expandvars(b"started $REPLICA_GROUP_ID $CUDA_VISIBLE_DEVICES\\n"))
threading.Event().wait()
"""


def test_a_node_that_splits_its_gpus_gives_one_to_each_group_that_it_moves_to(
    spawn, tmp_path, lighthouse
):
    command = [
        script(tmp_path, AGENT_WITH_TWO_GPUS, "agent.py"),
        *("--lighthouse", lighthouse.url, "--rdzv-id", "plain", "--no-standby"),
        *("--replica-groups", "2", "--num-replica-groups", "4"),
        *("--rdzv-conf", "last_call_timeout=1"),
        script(tmp_path, WORKER),
    ]
    # Each node is the first of its Kubernetes Job, so both begin with the groups 0 and 1.
    environment = QUIET | {
        "JOB_COMPLETION_INDEX": "0",
        "TMPDIR": str(tmp_path),
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    }
    nodes = []
    for groups in (["0", "1"], ["2", "3"]):
        node = spawn(command, env=environment)
        nodes.append(node)
        lines = [node.expect_line(lambda line: "started" in line, PATIENCE_S) for _ in groups]
        assert sorted(line.split()[-2] for line in lines) == groups
        assert sorted(line.split()[-1] for line in lines) == ["0", "1"]
    ask(lighthouse, "stop")
    assert [node.wait(PATIENCE_S) for node in nodes] == [0, 0]
