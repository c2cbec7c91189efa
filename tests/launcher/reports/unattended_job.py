"""A training script, and what its operator sees: the output of commands, and notifications."""

from tests.launcher.observed_job import PATIENCE_S
from tests.support.kit.agents import QUIET, stderr_of
from tests.support.waiting import wait_until

# While the file `break 1` or `hang 1` exists, group 1 raises or hangs in each start's first step.
TRAIN = """
import os, pathlib, sys, threading, time
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

group, folder = os.environ.get("REPLICA_GROUP_ID"), pathlib.Path(sys.argv[1])
with es.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, folder / "checkpoints", every_steps=20)
    for step in manager.steps(100_000):
        make_step(model, optimizer, torch.randn(2, 4))
        if (folder / f"break {group}").exists():
            raise ValueError("<!channel> $(touch ran)")
        if (folder / f"hang {group}").exists():
            threading.Event().wait()  # hangs
        time.sleep(0.02)
"""


def everstep(spawn, folder, *arguments, code=0):
    """Return what a command prints, on a machine whose temporary folder is `folder`."""
    command = spawn(["-m", "everstep.cli", *arguments], env={**QUIET, "TMPDIR": str(folder)})
    assert command.wait(PATIENCE_S) == code, command.output()
    command.end()
    return command.stdout_path.read_text() + stderr_of(command)


def told(hook, cause):
    wait_until(lambda: hook.texts(cause), PATIENCE_S, every_s=0.1)
    return hook.texts(cause)[0]
