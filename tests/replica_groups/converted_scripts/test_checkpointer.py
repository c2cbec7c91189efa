"""An es.Checkpointer keeps the place in the loop of a script with a loader of its own."""

import pytest
import torch

import everstep as es

BATCHES = torch.arange(24.0).view(12, 2).sin()


def train(folder, loop, stops_after=None):
    manager = es.init_process_group("gloo")
    torch.manual_seed(0)
    model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 1))
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=len(BATCHES))
    es.Checkpointer(manager, folder, every_steps=100)
    iterations = BATCHES.split(4 if loop == "epochs" else 1)
    try:
        for number in getattr(manager, loop)(len(iterations)):
            for batch in iterations[number]:
                optimizer.zero_grad()
                model(batch).square().backward()
                optimizer.step()
                scheduler.step()
                if manager.current_step() == stops_after:
                    return None
        return model.module.weight.tolist()
    finally:
        manager.shutdown()


@pytest.mark.usefixtures("own_environment")
@pytest.mark.parametrize("loop", ["epochs", "steps"])
@pytest.mark.parametrize("stops_after", [6, 8])
def test_a_resumed_job_ends_with_the_weights_of_an_undisturbed_one(tmp_path, loop, stops_after):
    train(tmp_path / "stopped", loop, stops_after)
    assert (tmp_path / f"stopped/step-{stops_after}").exists()
    assert train(tmp_path / "stopped", loop) == train(tmp_path / "whole", loop)
