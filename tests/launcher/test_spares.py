"""What `everstep drain` and `everstep stop` do to the other nodes under `--replica-groups auto`."""

import pytest

from everstep.link.operate import ask
from tests.launcher.observed_job import (
    PATIENCE_S,
    lighthouse,
    start,
    summary_when,
    wait_for,
)
from tests.support.kit.agents import script, stderr_of

__all__ = ["lighthouse"]

pytestmark = pytest.mark.soak

LOADS_FOR_EVER = """
import threading
print("loading", flush=True)
threading.Event().wait()
"""

# `leave_with_script()` is how accelerate and torchft's names leave the job.
TRAIN = """
import contextlib, sys, time
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

manager = es.Manager()
with contextlib.ExitStack() as stack:
    if sys.argv[1] == "with":
        stack.enter_context(manager)
    else:
        manager.start().leave_with_script()
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    for step in manager.steps(1_000_000):
        make_step(model, optimizer, torch.randn(2, 4))
        time.sleep(0.05)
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
    assigned = [start_node(spawn, tmp_path, lighthouse, 2, path) for _ in range(2)]
    for node in assigned:
        node.expect_line(lambda line: "loading" in line, PATIENCE_S)
    spare = start_spare(spawn, tmp_path, lighthouse, 2, path)
    ask(lighthouse, "stop")
    wait_for(spare, "this node (was not needed|is replica group)")
    assert "not needed: an operator has stopped the job" in stderr_of(spare)
    for node in (spare, *assigned):
        assert node.wait(PATIENCE_S) == 0, node.output()
        assert "finished" not in stderr_of(node)


def test_a_stop_ends_a_node_that_waits_for_the_others(spawn, tmp_path, lighthouse):
    waiting = start_spare(spawn, tmp_path, lighthouse, 2, script(tmp_path, LOADS_FOR_EVER))
    answer = ask(lighthouse, "stop")
    assert "step boundary" not in str(answer)
    assert waiting.wait(PATIENCE_S) == 0


@pytest.mark.parametrize("leaves", ["with", "leave_with_script"])
def test_a_spare_takes_the_place_of_a_drained_node(spawn, tmp_path, lighthouse, leaves):
    command = (script(tmp_path, TRAIN), leaves)
    stays = start_node(spawn, tmp_path, lighthouse, 2, *command)
    wait_for(stays, "nodes are missing")
    drained = start_node(spawn, tmp_path, lighthouse, 2, *command)
    wait_for(drained, "this node is replica group 1")
    spare = start_spare(spawn, tmp_path, lighthouse, 2, *command)
    summary_when(lighthouse, lambda summary: summary["training"] == 2 and summary["step"] > 5)

    ask(lighthouse, "drain", group="1")
    assert drained.wait(PATIENCE_S) == 0
    summary_when(lighthouse, lambda summary: summary["training"] == 1)
    summary_when(lighthouse, lambda summary: summary["training"] == 2 or not spare.is_alive())
    assert spare.is_alive(), spare.output()

    ask(lighthouse, "stop")
    for node in (stays, spare):
        assert node.wait(PATIENCE_S) == 0, node.output()
