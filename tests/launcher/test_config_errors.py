"""A job that ends for a ConfigError exits with 90, whichever rule has ended it."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

SCRIPT = """
import sys, torch
import everstep as es
from everstep.storage.file_system import StorageFailed
from tests.support.kit.loop import make_step, wrap

manager = es.Manager().start()
model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
if sys.argv[1] == "outage":
    raise StorageFailed("no answer") from TimeoutError()
if sys.argv[1] != "late":
    es.Checkpointer(manager, f"{__file__}/checkpoints")
for step in manager.steps(3):
    make_step(model, optimizer, torch.ones(4))
    if step == 1:
        manager.register("best", 0.5)
"""
GROUPS = "--replica-groups=auto"


@pytest.mark.parametrize(
    ("options", "how", "code"),
    [
        (f"{GROUPS} --max-restarts=0", "early", 90),
        pytest.param(GROUPS, "early", 90, marks=pytest.mark.soak(release=True)),
        (f"{GROUPS} --max-restarts=0", "outage", 1),
        pytest.param(f"{GROUPS} --max-restarts=0", "late", 90, marks=pytest.mark.soak),
        pytest.param(f"{GROUPS} --max-restarts=1", "early", 90, marks=pytest.mark.soak),
        pytest.param("", "early", 90, marks=pytest.mark.soak),
    ],
)
def test_the_exit_code_is_90_unless_the_storage_is_only_down(spawn, tmp_path, options, how, code):
    command = [*options.split(), "--nproc-per-node=2", script(tmp_path, SCRIPT), how]
    job = start_agent(spawn, tmp_path, *command)
    assert job.wait(120) == code, stderr_of(job)
