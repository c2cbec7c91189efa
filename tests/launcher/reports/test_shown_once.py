"""A mistake in a script is shown once, and ends the job as soon as it is proven."""

import pytest

from tests.kit.agents import script, start_agent, stderr_of

TWO_GROUPS = ("--nproc-per-node", "2", "--replica-groups", "auto", "--no-standby")
PATIENCE_S = 180.0
TRAIN = """
import sys
import torch
import everstep as es
from tests.kit.loop import make_step, wrap

with es.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, sys.argv[1], every_steps=1000)
    for step in manager.steps(100):
        if step == int(sys.argv[2]):
            print("is at the typo")
            net.wieght
        make_step(model, optimizer, torch.randn(2, 4))
"""


@pytest.mark.soak
@pytest.mark.parametrize(("step", "starts"), [(0, 1), (50, 2)])
def test_an_exception_of_all_groups_has_one_traceback_and_ends_the_job(
    spawn, tmp_path, step, starts
):
    arguments = (script(tmp_path, TRAIN), str(tmp_path / "saved"), str(step))
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, *arguments, as_typed=True)
    assert agent.wait(PATIENCE_S) == 93
    said = stderr_of(agent)
    assert agent.stdout_path.read_text().count("is at the typo") == 2 * starts, said
    assert said.count("Traceback") == 1
    assert "another job" not in said
    assert "AttributeError" in said.partition("Root Cause")[2].splitlines()[2]
    assert "no attribute 'wieght'" in said.splitlines()[-1]
    assert said.endswith("so it would fail again\n")


def test_what_would_fail_again_ends_with_93_though_no_restarts_were_asked_for(spawn, tmp_path):
    path = script(tmp_path, "import no_such_module")
    agent = start_agent(spawn, tmp_path, "--no-standby", "--nproc-per-node", "2", path)
    assert agent.wait() == 93
    assert "it would fail again" in stderr_of(agent)
    assert stderr_of(agent).count("Traceback") == 1
