"""Loops that step, average or exchange in ways of their own."""

import torch
import torch.distributed as dist
from torch import nn

from tests.replica_groups.loops.collection import loop, net, sgd, within
from tests.replica_groups.loops.own_buffers import LOOPS, TOLERANCE

__all__ = ["LOOPS", "TOLERANCE"]


@loop
def float32_copies_of_bfloat16_weights(strategy):
    module = net().bfloat16()
    copies = strategy.keep(nn.ParameterList(it.detach().float() for it in module.parameters()))
    model, optimizer = strategy.wrap(module), strategy.optimize(torch.optim.AdamW(copies, lr=0.01))
    for x in strategy.batches(6, 4):
        module.zero_grad()
        model(x.bfloat16()).float().square().mean().backward()
        for copy, weight in zip(copies, module.parameters(), strict=True):
            copy.grad = weight.grad.float()
        optimizer.step()
        for copy, weight in zip(copies, module.parameters(), strict=True):
            weight.data.copy_(copy)


@loop
def reptile(strategy):
    """A plain optimizer makes inner steps. The way that they have gone is the outer gradient."""
    module = net()
    model, outer = strategy.wrap(module), strategy.optimize(sgd(module, lr=0.5))
    inner = torch.optim.SGD(module.parameters(), lr=0.05)
    for x in strategy.batches(6, 4):
        outer.zero_grad()
        before = [weight.detach().clone() for weight in module.parameters()]
        for part in x.chunk(3):
            inner.zero_grad()
            model(part).square().mean().backward()
            inner.step()
        for weight, old in zip(module.parameters(), before, strict=True):
            weight.grad = old - weight.detach()
            weight.data.copy_(old)
        outer.step()


@within(1e-6)
def local_sgd_by_hand(strategy):
    """Nothing is wrapped. Each process makes three steps alone, and then the weights are averaged."""
    module = strategy.keep(strategy.register("model", net()))
    local = torch.optim.SGD(module.parameters(), lr=0.05)
    # Its steps change nothing, and only end each round.
    rounds = strategy.optimize(torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1))
    for x in strategy.batches(6, 4):
        rounds.zero_grad()
        for part in x.chunk(3):
            local.zero_grad()
            module(part).square().mean().backward()
            local.step()
        for weight in module.parameters():
            dist.all_reduce(weight.data, group=strategy.group)
            weight.data /= dist.get_world_size(strategy.group)
        rounds.step()


@loop
def the_last_batch_of_an_epoch_counts_in_the_next(strategy):
    """A step follows each second of five batches."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module, lr=0.02))
    for x in strategy.batches(15, 4):
        for number, part in enumerate(x.chunk(5)):
            model(part).square().mean().backward()
            if number % 2 == 1:
                optimizer.step()
                optimizer.zero_grad()


@loop
def the_first_process_gathers_and_deals_out(strategy):
    """It sorts all samples by a key, and each process trains on a part of them."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        is_root = dist.get_rank(strategy.group) == 0
        size = dist.get_world_size(strategy.group)
        gathered = [torch.zeros_like(x) for _ in range(size)] if is_root else None
        dist.gather(x, gathered, dst=0, group=strategy.group)
        parts = None
        if is_root:
            every = torch.cat(gathered)
            parts = list(every[every[:, 0].argsort()].chunk(size))
        dist.scatter(x, parts, src=0, group=strategy.group)
        loss = model(x).square().mean()
        dist.reduce(loss.detach().clone(), dst=0, group=strategy.group)
        loss.backward()
        optimizer.step()


@loop
def samples_are_exchanged_between_all_processes(strategy):
    """As MoCo shuffles its keys: in equal parts, and then in parts of different sizes."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        rank, size = dist.get_rank(strategy.group), dist.get_world_size(strategy.group)
        mixed = torch.zeros_like(x)
        dist.all_to_all_single(mixed, x, group=strategy.group)
        sizes = [receiver + 1 for receiver in range(size)]
        uneven = torch.zeros(size * (rank + 1), 4)
        dist.all_to_all_single(
            uneven, x[: sum(sizes)], [rank + 1] * size, sizes, group=strategy.group
        )
        model(torch.cat([mixed, uneven])).square().mean().backward()
        optimizer.step()
