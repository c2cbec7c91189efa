"""A mistake in a script is shown once, and ends the job as soon as it is proven."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

TWO_GROUPS = ("--nproc-per-node", "2", "--replica-groups", "auto", "--no-standby")
PATIENCE_S = 180.0
TRAIN = """
import sys
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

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
@pytest.mark.parametrize("step", [0, 50])
def test_an_exception_of_all_groups_has_one_traceback_and_ends_the_job(spawn, tmp_path, step):
    arguments = (script(tmp_path, TRAIN), str(tmp_path / "saved"), str(step))
    agent = start_agent(spawn, tmp_path, *TWO_GROUPS, *arguments, as_typed=True)
    assert agent.wait(PATIENCE_S) == 93
    said = stderr_of(agent)
    # The third attempt of one group ends the job, so the other may not get that far.
    assert agent.stdout_path.read_text().count("is at the typo") in (2 * 3 - 1, 2 * 3), said
    assert said.count("Traceback") == 1
    assert "another job" not in said
    assert "AttributeError" in said.partition("Root Cause")[2].splitlines()[2]
    assert "no attribute 'wieght'" in said.splitlines()[-1]
    assert "3 attempts in a row" in said.splitlines()[-1]


@pytest.mark.parametrize(("restarts", "code"), [("0", 1), ("3", 93)])
def test_only_exit_code_93_comes_with_the_words_that_it_would_fail_again(
    spawn, tmp_path, restarts, code
):
    path = script(tmp_path, "import no_such_module")
    options = ("--no-standby", "--nproc-per-node", "2", "--max-restarts", restarts)
    agent = start_agent(spawn, tmp_path, *options, path)
    assert agent.wait() == code
    assert ("it would fail again" in stderr_of(agent)) == (code == 93)
    assert stderr_of(agent).count("Traceback") == 1


OWN_LOG = """
import os, sys
sys.stderr = open(f"{sys.argv[1]}/log-{os.environ['REPLICA_GROUP_ID']}", "w")
raise ValueError("bad record")
"""


def test_a_scripts_own_log_gets_every_traceback(spawn, tmp_path):
    arguments = (script(tmp_path, OWN_LOG), str(tmp_path))
    start_agent(spawn, tmp_path, "--no-standby", "--replica-groups", "2", *arguments).wait()
    assert all("bad record" in (tmp_path / f"log-{group}").read_text() for group in (0, 1))
