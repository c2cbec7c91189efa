"""The README's training loop in two pieces, with default names and arguments."""

import torch

import everstep as es


def sgd(net, lr=0.1, **settings):
    return torch.optim.SGD(net.parameters(), lr=lr, **settings)


def wrap(manager, net, optimizer=None, **options):
    """Return the wrapped model and optimizer. The default is SGD. es.Optimizer gets `options`."""
    model = es.DistributedDataParallel(manager, net)
    return model, es.Optimizer(manager, optimizer or sgd(net), **options)


def make_step(model, optimizer, x):
    """Train on the batch `x`, towards an output of zeros. Return what `optimizer.step()` does."""
    optimizer.zero_grad()
    model(x).square().mean().backward()
    return optimizer.step()


def assert_same_weights(states):
    """Fail unless these tensors, or lists or dicts of them, are equal bit for bit."""
    assert len(states) > 1, "nothing to compare: has the job ended before a crashed group was back?"
    for state in states[1:]:
        torch.testing.assert_close(state, states[0], rtol=0.0, atol=0.0)
