"""A job without replica groups, whose test decides when it fails and how long its setup takes."""

import contextlib
import signal

from everstep.errors import ConfigError
from everstep.link.operate import job_status
from everstep.link.subscribe import target
from tests.support.kit.agents import script, start_agent
from tests.support.waiting import wait_until

DEADLINE_S = 120.0
FIRST_STEP = 5000
SCRIPT = f"""
import os, sys, time, torch, torch.distributed as dist, everstep as es
from pathlib import Path
from torch.distributed.checkpoint.state_dict import get_state_dict

os.chdir(Path(__file__).parent)
dist.init_process_group("gloo")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
get_state_dict(model, optimizer)
while Path("hold").exists():
    Path("held").touch()
    time.sleep(0.05)
steps = range
if "memory" in sys.argv:
    stored = dict(directory="stored", write_every_s=1) if "directory" in sys.argv else dict()
    objects = dict(model=model, optimizer=optimizer)
    steps = es.MemoryCheckpointer(objects, every_steps=10, **stored).steps
for step in steps({FIRST_STEP}, 10**6):
    began_at = time.monotonic()
    time.sleep(0.1)
    if dist.get_rank() == 0 and step % 10 == 8 and Path("kill").exists():
        Path("kill").unlink()
        os.kill(os.getpid(), 9)
    dist.barrier()
    optimizer.step()
    if dist.get_rank() == 0:
        with open("times", "a") as file:
            print(step + 1, began_at, time.monotonic(), file=file)
"""


class RestartingJob(contextlib.AbstractContextManager):
    """The script's `arguments` may be "memory" and "directory"."""

    def __init__(self, spawn, folder, lighthouse, *arguments, name="run7"):
        self._spawn = spawn
        self._arguments = arguments
        self.folder = folder / name
        self.target = target(lighthouse=lighthouse.address, job_id=name)
        self.agents = []

    def add_node(self, *options):
        self.folder.mkdir(exist_ok=True)
        words = [f"--lighthouse={self.target.url}", f"--rdzv-id={self.folder.name}", "--no-standby"]
        words += [f"--node-name=gpu0{len(self.agents)}", "--max-restarts=5", *options]
        words += [script(self.folder, SCRIPT, "train.py"), *self._arguments]
        self.agents.append(start_agent(self._spawn, self.folder, *words, as_typed=True))

    def summary_when(self, condition):
        found = {}

        def is_reached():
            with contextlib.suppress(ConfigError):
                found.update(job_status(self.target)["summary"])
            return found and condition(found)

        wait_until(is_reached, DEADLINE_S, every_s=0.1)
        return found

    @contextlib.contextmanager
    def held_in_setup(self, fail=None):
        """Cause a failure, by default a kill. The restarted script waits for the block's end."""
        (self.folder / "hold").touch()
        (fail or (self.folder / "kill").touch)()
        wait_until((self.folder / "held").exists, DEADLINE_S)
        yield
        (self.folder / "hold").unlink()

    def __exit__(self, *_):
        for agent in self.agents:
            if agent.is_alive():
                agent.kill(signal.SIGTERM)
        for agent in self.agents:
            agent.wait(DEADLINE_S)
