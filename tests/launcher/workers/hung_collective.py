"""Runs an unchanged script on two nodes, where one rank fails to reach a collective."""

import signal

import pytest

from tests.launcher.workers.plain_scripts import line_of
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

DEADLINE_S = 120.0
SCRIPT = """
import ctypes, datetime, os, signal, threading, torch
import torch.distributed as dist

if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    raise SystemExit
dist.init_process_group("gloo")
rank = dist.get_rank()
if "{backend}" == "nccl":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.set_default_device("cuda")
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
dist.barrier()
group = dist.new_group(backend="{backend}", timeout=datetime.timedelta(seconds={timeout_s}))

def hang():
    threading.Event().wait()

def reduce(size=4, group=group):
    values = torch.ones(size)
    dist.all_reduce(values, group=group); values.sum().item()

for _ in range(30):
    reduce()
    optimizer.step()
{fault}
"""
WAITS_AT = f"train.py:{line_of(SCRIPT, 'dist.all_reduce')}"
HANGS_AT = f"train.py:{line_of(SCRIPT, 'threading.Event')}"
WAITING = f"rank 0 is waiting in all_reduce #31 ({WAITS_AT})"
NAMES_LATE = f"{WAITING}. Rank 1 on node1 has not reached it, and is at {HANGS_AT}"


@pytest.fixture
def start(spawn, tmp_path, lighthouse):
    agents = []

    def start_nodes(fault, *options, timeout_s=600, backend="gloo", **environment):
        source = SCRIPT.format(fault=fault, timeout_s=timeout_s, backend=backend)
        common = [f"--lighthouse={lighthouse.url}", "--rdzv-id=plain", "--nnodes=2", "--no-standby"]
        common += [*options, script(tmp_path, source, "train.py")]
        for node in range(2):
            words = [f"--node-rank={node}", f"--node-name=node{node}", *common]
            agents.append(start_agent(spawn, tmp_path, *words, as_typed=True, **environment))
        return agents

    yield start_nodes
    for agent in agents:
        if agent.is_alive():
            agent.kill(signal.SIGTERM)
    for agent in agents:
        agent.wait(DEADLINE_S)


def wait_for(agents, text):
    def have_all_logged():
        for agent in agents:
            assert agent.is_alive() or text in stderr_of(agent), agent.output()
        return all(text in stderr_of(agent) for agent in agents)

    wait_until(have_all_logged, DEADLINE_S, every_s=0.1)
