"""A script whose ranks each save a slice of the state, and checks of what they wrote."""

import collections
import copy
import os
import threading

import torch

import everstep as es
from tests.support.kit.loop import make_step
from tests.support.waiting import wait_until


def train(manager, group, folder, event="", device="cpu", turns=None):
    """Save step 2, or resume from it. Return the state of that step.

    With `turns`, a rank comes to the save only when all ranks with a lower turn have made their
    copies.
    """
    rank = int(os.environ.get("RANK", "0"))
    net = torch.nn.Sequential(*(torch.nn.Linear(200, 200) for _ in range(4))).to(device)
    model = es.DistributedDataParallel(manager, net, ranks="copies")
    adam = torch.optim.AdamW(net.parameters())
    optimizer = es.Optimizer(manager, adam)
    own = {"seen": torch.zeros(3), "recent": collections.deque(torch.ones(4, 2))}
    manager.register_state_dict_fn("own", own.update, lambda: own)
    es.Checkpointer(manager, folder, every_steps=100 if event == "emergency_save" else 2)
    while manager.current_step() < 2:
        make_step(model, optimizer, torch.randn(2, 200).to(device))
        own["seen"] += min(rank, 1)
        # An optimizer may keep something else on each rank, although the weights are copies.
        adam.state[net[0].bias]["residual"] = torch.full((200,), float(rank), device=device)
    if event == "nan":
        for layer in net:
            layer.weight.data[0, 0] = torch.nan
    if turns:
        wait_for_turn(folder, turns, rank)
    manager.start_step()
    if event == "emergency_save":
        manager.drain()

    def is_saved():
        # An emergency save holds the script at a forward pass.
        if event == "emergency_save":
            model(torch.ones(2, 200))
        return (folder / "step-2/.metadata").exists()

    wait_until(is_saved, 60)
    moments = [{key: it.cpu() for key, it in adam.state[p].items()} for p in net.parameters()]
    weights = {name: weight.cpu() for name, weight in net.state_dict().items()}
    return copy.deepcopy({"model": weights, "moments": moments, "own": own})


def wait_for_turn(folder, turns, rank):
    earlier = sum(turn < turns[rank] for turn in turns)
    wait_until(lambda: len(list(folder.glob("copied-*"))) >= earlier, 20)

    def is_writing():
        return any(it.name.startswith("everstep-checkpoint") for it in threading.enumerate())

    def tell():
        wait_until(is_writing, 20)
        (folder / f"copied-{rank}").touch()

    # The script cannot tell this, since after the copy `start_step` waits for rank 0.
    if turns[rank] < max(turns):
        threading.Thread(target=tell, daemon=True).start()


def assert_equal(state, other):
    torch.testing.assert_close(state, other, rtol=0, atol=0)


def states_by_rank(folder):
    """Return the size of each rank's data file, in multiples of the state."""
    files = sorted(folder.glob("step-2/*.distcp"))
    return [file.stat().st_size / (3 * 4 * 201 * 200 * 4) for file in files]
