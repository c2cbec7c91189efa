"""Starts jobs in which one node is slow, and runs the commands that find and replace it."""

from everstep.link.operate import lighthouse_status
from tests.launcher.observed_job import PATIENCE_S, start, summary_when
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

SLOW_LINE = "time.sleep(0.3 if"
# A worker keeps a file while it has the sampler's thread.
PLAIN = """
import itertools, os, pathlib, threading, time
import torch
import torch.distributed as dist
import everstep as es

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
folder = pathlib.Path(__file__).parent
for step in itertools.count():
    time.sleep(0.3 if os.environ["NODE"] == "birch" else 0.1)
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        with open(folder / "steps", "a") as file:
            print(step, file=file)
    if any(it.name == "everstep-sampler" for it in threading.enumerate()):
        (folder / f"sampled-{os.getpid()}").touch()
    else:
        (folder / f"sampled-{os.getpid()}").unlink(missing_ok=True)
"""
IN_MEMORY = PLAIN.replace(
    "for step in itertools.count():",
    'memory = es.MemoryCheckpointer({"model": model, "optimizer": optimizer}, every_steps=1000)\n'
    "for step in memory.steps(10**6):",
)


class SlowJob:
    """A job on the nodes alder and birch. The script is slow on birch."""

    def __init__(self, spawn, folder, lighthouse, monkeypatch):
        self._spawn = spawn
        self._folder = folder
        self._lighthouse = lighthouse
        self._monkeypatch = monkeypatch
        self._arguments = ()
        self.nodes = {}

    def start(self, source, *options, nodes="2"):
        path = script(self._folder, source, "train.py")
        self._arguments = ("--no-standby", f"--nnodes={nodes}", *options, path)
        self.add_node("alder")
        self.add_node("birch")
        wait_until(lambda: lighthouse_status(self._lighthouse)["jobs"], PATIENCE_S, every_s=0.1)
        self.when(lambda it: it["step"] > 3)

    def add_node(self, name):
        self._monkeypatch.setenv("NODE", name)
        own = (f"--node-name={name}", "--local-addr=127.0.0.1", *self._arguments)
        self.nodes[name] = start(self._spawn, self._folder, self._lighthouse, *own)

    def when(self, is_wanted):
        return summary_when(self._lighthouse, is_wanted)

    def begin(self, *arguments):
        options = ("--lighthouse", self._lighthouse.url, "--job", "plain")
        return self._spawn(["-m", "everstep.cli", *arguments, *options])

    def run(self, *arguments, code=0):
        command = self.begin(*arguments)
        assert command.wait(PATIENCE_S) == code, command.output()
        return command

    def sampled_ranks(self):
        return len(list(self._folder.glob("sampled-*")))

    def steps(self):
        return [int(it) for it in (self._folder / "steps").read_text().split("\n")[:-1]]

    def stop(self):
        self.run("stop")
        for node in self.nodes.values():
            node.wait(PATIENCE_S)
