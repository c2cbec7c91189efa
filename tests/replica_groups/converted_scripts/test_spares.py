"""The world is the nodes that began the job, until `everstep restart` takes the spares in."""

import os
import subprocess
import sys

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    codes_of,
    steps_in_final_state,
)
from tests.replica_groups.converted_scripts.failing_script import notes, run
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.waiting import wait_until

soak = pytest.mark.soak

SCRIPT = """
{setup}
note(f"size-{{rank}}", size)
for number in manager.steps(10**9):
    if size == {grown}:
        note(f"resumed-{{rank}}", net.weight[0].item())
        break
    step()
    if rank == 0:
        note("steps", net.weight[0].item())
    {save}
    time.sleep(0.05)
"""


def grow(start, tmp_path, nodes, setup="", save="", grouping="--job-ranks"):
    """Train on so many nodes, and then take one more in."""
    source = SCRIPT.format(setup=setup, save=save, grown=nodes + 1)
    options = (f"--nnodes={nodes}:4", "--rdzv-conf=last_call_timeout=0.1")
    layout = {"on_nodes": True, "grouping": grouping}
    job = run(start, tmp_path, source, *options, only=nodes, **layout)
    wait_until(lambda: (tmp_path / "steps").exists() and len(notes("steps")) > 5, DEADLINE_S)
    job.agents += run(start, tmp_path, source, *options, only=1, **layout).agents
    wait_until(lambda: "this node is a spare" in job.log, DEADLINE_S)
    restart = [sys.executable, "-m", "everstep", "restart"]
    env = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(restart, capture_output=True, text=True, check=False, env=env)
    assert f"with {nodes + 1} nodes" in done.stdout, done.stderr
    return job


@pytest.mark.parametrize(
    ("nodes", "grouping"),
    [(2, "--job-ranks"), pytest.param(1, "--replica-groups=auto", marks=soak)],
)
def test_a_restart_takes_spares_in_after_the_checkpointer_has_saved(
    start, tmp_path, nodes, grouping
):
    setup = "es.Checkpointer(manager, 'checkpoints', every_steps=10**6)"
    grow(start, tmp_path, nodes, setup, grouping=grouping).wait()
    assert (notes("size-0"), notes(f"size-{nodes}")) == ([nodes, nodes + 1], [nodes + 1])
    for rank in range(nodes + 1):
        assert notes(f"resumed-{rank}") == notes("steps")[-1:]


@soak
def test_a_script_that_does_not_resume_after_that_restart_is_stopped_with_its_weights(
    start, tmp_path
):
    job = grow(start, tmp_path, 1, save="if number == 1: save(0)")
    assert codes_of(job) == [93, 93], job.log
    assert steps_in_final_state(tmp_path) == set(notes("steps")[-1:])
