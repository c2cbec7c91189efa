"""Loops whose results depend on when buffers are shared, since the script or the model uses them."""

import torch
import torch.distributed as dist
from torch import nn

from tests.replica_groups.loops.collection import loop, sgd, train, within
from tests.replica_groups.loops.recipes import LOOPS, TOLERANCE

__all__ = ["LOOPS", "TOLERANCE"]


class Experts(nn.Module):
    """The router counts each expert's load, and a bias that the script moves evens it out."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(4, 3, bias=False)
        self.experts = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))
        self.register_buffer("bias", torch.zeros(3))
        self.register_buffer("load", torch.zeros(3))

    def forward(self, x):
        gates = self.router(x).softmax(-1)
        choice = (gates + self.bias).argmax(-1)
        self.load += torch.bincount(choice, minlength=3)
        every = torch.stack([expert(x) for expert in self.experts], dim=1) * gates.unsqueeze(-1)
        return every[torch.arange(len(x)), choice]


@loop
def experts_whose_loads_are_used_after_the_step(strategy):
    module = Experts()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        dist.all_reduce(module.load, group=strategy.group)
        module.bias += 0.05 * (module.load.mean() - module.load)
        module.load.zero_()


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = nn.GRUCell(4, 5)
        self.register_buffer("hidden", torch.zeros(6, 5))

    def forward(self, x):
        hidden = self.cell(x, self.hidden)
        self.hidden = hidden.detach()
        return hidden


@loop
def a_recurrent_state_for_each_process(strategy):
    """It differs from the beginning."""
    module = Recurrent()
    module.hidden += 1.0 if strategy.is_first else -1.0
    train(strategy, module, broadcast_buffers=False)


@loop
def a_recurrent_state_that_only_begins_alike(strategy):
    module = Recurrent()
    module.hidden += 1.0 if strategy.is_first else -1.0
    train(strategy, module, forward_sync_buffers=False)


@loop
def nothing_is_shared_at_the_start(strategy):
    """The script has seeded the weights alike, but not the state."""
    module = Recurrent()
    # Groups that are threads share torch's global generator, so this loop has its own.
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        parameter.detach().uniform_(-0.5, 0.5, generator=generator)
    module.hidden += 1.0 if strategy.is_first else -1.0
    train(strategy, module, init_sync=False, broadcast_buffers=False)


class Normalised(nn.Module):
    """Subtracts a running mean from its input, and moves that mean in training mode."""

    def __init__(self, persistent=True):
        super().__init__()
        self.layer = nn.Linear(4, 3)
        self.register_buffer("mean", torch.zeros(4), persistent=persistent)

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().mean(0), 0.5)
        return self.layer(x - self.mean)


@loop
def the_first_process_sets_a_buffer_between_steps(strategy):
    module = Normalised(persistent=False)
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        if strategy.is_first:
            module.mean.data += x[0]
        model(x).square().mean().backward()
        optimizer.step()


@within(1e-6)
def two_forward_passes_that_move_a_buffer(strategy):
    module = Normalised()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        loss = (model(x) - model(x.flip(1))).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


@within(1e-6)
def accumulation_that_moves_a_buffer(strategy):
    """Within `no_sync()` each process continues with its own."""
    module = Normalised()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        for number, part in enumerate(x.chunk(3)):
            model.require_backward_grad_sync = number == 2
            model(part).square().mean().backward()
        optimizer.step()


@loop
def a_rollout_that_moves_a_buffer(strategy):
    module = Normalised()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        offset = strategy.step % 2
        with torch.no_grad():
            aims = [model(part + offset).flip(1) for part in x.chunk(2)]
        optimizer.zero_grad()
        (model(x) - torch.cat(aims)).square().mean().backward()
        optimizer.step()


@loop
def each_process_validates_and_lowers_the_learning_rate_by_its_own_loss(strategy):
    """That is safe because all validate with the first one's statistics."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        model.eval()
        with torch.inference_mode():
            loss = model(torch.ones(2, 4)).square().mean().item()
        model.train()
        optimizer.param_groups[0]["lr"] = min(0.1, loss)
    strategy.keep(torch.tensor(loss))


@loop
def the_first_process_validates_the_inner_module_alone(strategy):
    module = Normalised()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if strategy.is_first:
            module(x + 1)


@loop
def statistics_are_frozen_for_the_last_steps(strategy):
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        model.train(strategy.step < 2)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@within(1e-6)
def a_compiled_model_with_statistics(strategy):
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    compiled = torch.compile(model, backend="eager")
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        compiled(x).square().mean().backward()
        optimizer.step()
