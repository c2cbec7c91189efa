"""After the Manager's `with` block, a wrapped model is a plain module."""

import copy

import pytest
import torch

import everstep as es


@pytest.mark.parametrize("is_training", [True, False])
@pytest.mark.parametrize("wrapper", ["DistributedDataParallel", "DiLoCo"])
def test_a_model_gives_outputs_and_gradients_after_the_block(wrapper, is_training):
    model = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3))
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    batch = torch.randn(4, 2)
    with es.Manager() as manager:
        if wrapper == "DiLoCo":
            optimizer = es.DiLoCo(manager, model, sgd, sync_every=1)
        else:
            model = es.DistributedDataParallel(manager, model)
            optimizer = es.Optimizer(manager, sgd)
        for _ in manager.steps(2):
            model(batch).square().sum().backward()
            optimizer.step()
            model.zero_grad()

    def results_of(module):
        output = module.train(is_training)(batch)
        output.square().sum().backward()
        return output, [weight.grad for weight in module.parameters()], module.state_dict()

    torch.testing.assert_close(results_of(copy.deepcopy(model)), results_of(model))
    with pytest.raises(es.ConfigError, match="the Manager has been shut down"):
        optimizer.step()
