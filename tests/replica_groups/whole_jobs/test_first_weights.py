"""A job begins only from the weights that its script has loaded, whichever rank did that."""

import torch

from tests.support.kit.agents import script

FRAME = """
import os, signal
import torch
import everstep as es

def die_once(*_):
    if os.path.exists("die"):
        os.remove("die")
        os.kill(os.getpid(), signal.SIGKILL)

def load(net):
    net.load_state_dict(torch.load("weights.pt"))
    # The hook runs when the other groups copy the state.
    net.register_state_dict_pre_hook(die_once)

def train_and_save(manager, net, steps):
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
    for _ in steps:
        optimizer.zero_grad()
        (-model(torch.ones(1))).sum().backward()
        optimizer.step()
    if manager.is_main:
        torch.save(net.state_dict(), "weights.pt")

net = torch.nn.Linear(1, 1, bias=False)
"""
NATIVE = """
with es.Manager() as manager:
    if manager.is_main:
        load(net)
    train_and_save(manager, net, manager.steps(5))
"""


def test_untrained_weights_never_replace_those_that_only_rank_0_has_loaded(start, tmp_path):
    torch.save({"weight": torch.full((1, 1), 100.0)}, "weights.pt")
    (tmp_path / "die").touch()
    # With this timeout the others would begin long before rank 0 is back.
    job = start("--join-timeout=0.5", script(tmp_path, FRAME + NATIVE)).wait()
    assert not (tmp_path / "die").exists()
    assert torch.load("weights.pt")["weight"].item() == 105, job.log
