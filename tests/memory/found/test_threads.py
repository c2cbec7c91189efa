"""Another thread of the script changes its containers while they are searched and saved."""

import pytest

from tests.support.kit.agents import script, start_agent

SETUP = """
import collections, itertools, sys, torch, everstep as es

class Monitor:
    def __init__(self):
        self.recent, self.by_host, self.seen = collections.deque(maxlen=5), {}, set()

class Table(dict):
    pass

class OrderedTable(collections.OrderedDict):
    pass

net, monitor = torch.nn.Linear(2, 2), Monitor()
optimizer = torch.optim.SGD(net.parameters())
net.cache = {}
plain, ordered, nested = {}, collections.OrderedDict(), {"a": collections.defaultdict(list)}
own, tensors = [Table(), OrderedTable()], collections.OrderedDict.fromkeys(range(300), torch.ones(1))

def watch():
    for n in itertools.count():
        for table in (plain, ordered, nested["a"], monitor.by_host, net.cache, vars(monitor), *own):
            table[f"key{n}"] = [n, (n,)]
            for old in range(n - 10, n - 3) if n % 7 == 0 else ():
                table.pop(f"key{old}", None)
        monitor.seen ^= {(n, n), (n - 5, n - 5)}
        monitor.recent.append({"n": n})
        tensors.move_to_end(0)
        tensors.move_to_end(0, last=False)
        yield

# A real thread would run only now and then. This runs between any two lines of a save.
def switch_threads(frame, event, _, changes=watch()):
    if "everstep/state" in frame.f_code.co_filename or frame.f_globals.get("__name__") == "copy":
        next(changes)
        return switch_threads

def train(model):
    sys.settrace(switch_threads)
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    tensors[0] += 1
    return plain, ordered, nested, monitor.by_host, monitor.seen, monitor.recent, net.cache, own, tensors
"""
IN_MEMORY = """
memory = es.MemoryCheckpointer({"net": net, "optimizer": optimizer}, every_steps=1)
for _ in memory.steps(4):
    train(net)
"""
IN_GROUPS = """
with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, optimizer)
    es.Checkpointer(manager, "checkpoints", every_steps=3)
    for _ in manager.steps(4):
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
