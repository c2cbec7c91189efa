"""A script for `everstep run`, and functions that follow the progress of its ranks."""

import re

import pytest

from tests.support.waiting import wait_until

DEADLINE_S = 180.0

# No seed. It ends at a round step after the file `enough` has appeared on the main rank.
TRAIN = """
import hashlib, os, sys
from pathlib import Path
import torch
import everstep as es
from tests.support.kit.loop import sgd, wrap

folder = Path(sys.argv[1])
if "own-group" in sys.argv:
    torch.distributed.init_process_group("gloo")
with es.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net, sgd(net, lr=0.01))
    name = f"{os.environ.get('REPLICA_GROUP_ID')}-{os.environ['RANK']}"
    for step in manager.steps(int(sys.argv[2])):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        enough = torch.tensor(float((folder / "enough").exists()))
        manager.allreduce(enough, op="max").wait()
        result = optimizer.step()
        (folder / f"new-{name}").write_text(f"{os.getpid()} {result.participants}")
        (folder / f"new-{name}").replace(folder / f"rank-{name}")
        if enough:
            break
print("weights", name, hashlib.sha256(net.weight.detach().numpy().tobytes()).hexdigest())
"""


def ranks_train(folder, count, participants):
    """Wait until so many ranks have made a step with so many groups. Return their pids by name."""
    for old in folder.glob("rank-*"):
        old.unlink()

    def seen():
        said = {file.name[5:]: file.read_text().split() for file in folder.glob("rank-*")}
        return {name: int(pid) for name, (pid, n) in said.items() if int(n) == participants}

    wait_until(lambda: len(seen()) == count, DEADLINE_S)
    return seen()


def weights(*agents):
    printed = "".join(agent.stdout_path.read_text() for agent in agents)
    return dict(re.findall(r"weights (\S+) (\w+)", printed))


def ends_well(*agents):
    for agent in agents:
        assert agent.wait(DEADLINE_S) == 0, agent.output()
        with pytest.raises(AssertionError, match="output ended"):
            agent.expect_line(lambda _: False)
