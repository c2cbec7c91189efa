"""Another thread of the script changes its containers while they are searched and saved."""

import pytest

from tests.support.kit.agents import script, start_agent

SETUP = """
import collections, itertools, sys, threading, torch, everstep as es

class Monitor:
    def __init__(self):
        self.recent, self.by_host, self.seen = collections.deque(maxlen=50), {}, set()

net, monitor = torch.nn.Linear(2, 2), Monitor()
optimizer = torch.optim.SGD(net.parameters())
net.cache = {}
plain, ordered, nested = {}, collections.OrderedDict(), {"a": collections.defaultdict(list)}

def watch():
    for n in itertools.count():
        for table in (plain, ordered, nested["a"], monitor.by_host, net.cache, vars(monitor)):
            table[f"key{n}"] = [n, (n,)]
            table.pop(f"key{n - 20}", None)
        monitor.seen ^= {(n, n), (n - 20, n - 20)}
        monitor.recent.append({"n": n})

def train(model):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    return plain, ordered, nested, monitor.by_host, monitor.seen, monitor.recent, net.cache

sys.setswitchinterval(1e-5)
threading.Thread(target=watch, daemon=True).start()
"""
IN_MEMORY = """
memory = es.MemoryCheckpointer({"net": net, "optimizer": optimizer}, every_steps=1)
for _ in memory.steps(30):
    train(net)
"""
IN_GROUPS = """
with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, optimizer)
    es.Checkpointer(manager, "checkpoints", every_steps=3)
    for _ in manager.steps(30):
        train(model)
"""


@pytest.mark.parametrize(
    ("loop", "options"),
    [
        (IN_MEMORY, []),
        pytest.param(IN_GROUPS, ["--replica-groups=1"], marks=pytest.mark.soak(release=True)),
    ],
    ids=["in_memory", "in_groups"],
)
def test_a_thread_that_changes_containers_ends_no_job(spawn, tmp_path, loop, options):
    job = start_agent(spawn, tmp_path, *options, "--max-restarts=0", script(tmp_path, SETUP + loop))
    assert job.wait(120) == 0, job.output()
