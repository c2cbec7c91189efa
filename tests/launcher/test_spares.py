"""What `everstep drain` and `everstep stop` do to the other nodes under `--replica-groups auto`."""

import pytest

from everstep.link.operate import ask
from tests.launcher.agents import script, stderr_of
from tests.launcher.test_step_watch import PATIENCE_S, lighthouse, start, wait_for

__all__ = ["lighthouse"]

pytestmark = pytest.mark.soak

LOADS_FOR_EVER = """
import threading
print("loading", flush=True)
threading.Event().wait()
"""


def start_node(spawn, folder, lighthouse, nodes, *command):
    options = ("--nnodes", str(nodes), "--replica-groups", "auto", "--no-standby")
    return start(spawn, folder, lighthouse, *options, *command)


def start_spare(spawn, folder, lighthouse, nodes, *command):
    spare = start_node(spawn, folder, lighthouse, nodes, *command)
    wait_for(spare, "or this node is a spare")
    return spare


def test_a_stop_ends_the_spare_of_groups_that_still_load(spawn, tmp_path, lighthouse):
    path = script(tmp_path, LOADS_FOR_EVER)
    seated = [start_node(spawn, tmp_path, lighthouse, 2, path) for _ in range(2)]
    for node in seated:
        node.expect_line(lambda line: "loading" in line, PATIENCE_S)
    spare = start_spare(spawn, tmp_path, lighthouse, 2, path)
    ask(lighthouse, "stop")
    wait_for(spare, "this node (was not needed|is replica group)")
    assert "not needed: an operator has stopped the job" in stderr_of(spare)
    for node in (spare, *seated):
        assert node.wait(PATIENCE_S) == 0, node.output()
        assert "finished" not in stderr_of(node)


def test_a_stop_ends_a_node_that_waits_for_the_others(spawn, tmp_path, lighthouse):
    waiting = start_spare(spawn, tmp_path, lighthouse, 2, script(tmp_path, LOADS_FOR_EVER))
    answer = ask(lighthouse, "stop")
    assert "step boundary" not in str(answer)
    assert waiting.wait(PATIENCE_S) == 0
