"""What people do around a training step: metrics, early stops, models that change, gradients of their own making."""

import copy
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import prune

from tests.replica_groups.loops.collection import loop, net, sgd, within
from tests.replica_groups.loops.own_steps import LOOPS, TOLERANCE
from tests.replica_groups.loops.strategy import Strategy

__all__ = ["LOOPS", "TOLERANCE"]


@loop
def training_in_eval_mode(strategy: Strategy) -> None:
    """To disable dropout and keep BatchNorm's statistics; the forward pass comes first."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    model.eval()
    for x in strategy.batches(6, 4):
        loss = model(x).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


@within(1e-6)
def a_loss_over_everybodys_tokens(strategy: Strategy) -> None:
    """Each process has another number of them, and the total is needed before the backward pass."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        own = x[: 3 + int(x[0, 0] > 0)]
        total = torch.tensor(float(len(own)))
        dist.all_reduce(total, group=strategy.group)
        optimizer.zero_grad()
        loss = model(own).square().sum() / total * dist.get_world_size(strategy.group)
        loss.backward()
        optimizer.step()


@within(1e-6)
def accumulation_of_another_count_in_each_process(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        *first, last = x.chunk(1 + int(x[0, 0] > 0) + int(x[1, 0] > 0))
        for part in first:
            with model.no_sync():
                (model(part).square().sum() / len(x)).backward()
        (model(last).square().sum() / len(x)).backward()
        optimizer.step()


@loop
def the_first_process_stops_all(strategy: Strategy) -> None:
    """Its validation loss decides."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        model.eval()
        with torch.no_grad():
            is_over = (model(torch.ones(2, 4)).square().mean() < 0.02).float()
        model.train()
        dist.broadcast(is_over, 0, group=strategy.group)
        if is_over:
            break


@loop
def a_bad_batch_is_caught(strategy: Strategy) -> None:
    module = net()

    def check(_: nn.Module, inputs: tuple[torch.Tensor]) -> None:
        if not inputs[0].isfinite().all():
            raise ValueError("a bad batch")

    module[2].register_forward_pre_hook(check)
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for number, x in enumerate(strategy.batches(6, 4)):
        optimizer.zero_grad()
        try:
            loss = model(x * float("nan") if number == 2 else x).square().mean()
        except ValueError:
            continue
        loss.backward()
        optimizer.step()


@loop
def first_order_maml(strategy: Strategy) -> None:
    """A copy learns a task; its last gradients are the model's, which the script averages."""
    module = net()
    strategy.wrap(module)
    optimizer = strategy.optimize(sgd(module))
    for x in strategy.batches(8, 4):
        optimizer.zero_grad()
        learner = copy.deepcopy(module)
        inner = torch.optim.SGD(learner.parameters(), lr=0.05)
        for part in x[:4].chunk(2):
            inner.zero_grad()
            learner(part).square().mean().backward()
            inner.step()
        gradients = torch.autograd.grad(learner(x[4:]).square().mean(), list(learner.parameters()))
        for parameter, gradient in zip(module.parameters(), gradients, strict=True):
            dist.all_reduce(gradient, group=strategy.group)
            parameter.grad = gradient / dist.get_world_size(strategy.group)
        optimizer.step()


@loop
def pruning(strategy: Strategy) -> None:
    """While the model trains: a parameter gets another name, and a mask."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        if strategy.step >= 2 and not prune.is_pruned(module):
            prune.l1_unstructured(module[0], "weight", amount=0.4)  # type: ignore[no-untyped-call]
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@within(1e-6)
def a_siamese_net(strategy: Strategy) -> None:
    """Several forward passes, one backward pass."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = (
        strategy.wrap(module, broadcast_buffers=False),
        strategy.optimize(sgd(module)),
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        loss = F.triplet_margin_loss(model(x), model(x + 0.1), model(x.flip(0)))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@loop
def objects_for_the_log(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        found: list[Any] = [None] * dist.get_world_size(strategy.group)
        dist.all_gather_object(found, {"loss": loss.item()}, group=strategy.group)
        assert all(each["loss"] > 0 for each in found)
        optimizer.step()


@loop
def a_layer_begins_anew(strategy: Strategy) -> None:
    """As in reinforcement learning, every third step; with its own seed, so that all draw the same."""
    module = net()
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.Adam(module.parameters(), lr=0.01)),
    )
    for x in strategy.batches(6, 4):
        if strategy.step % 3 == 2:
            nn.init.kaiming_uniform_(
                module.get_parameter("2.weight"),
                generator=torch.Generator().manual_seed(strategy.step),
            )
            for parameter in module[2].parameters():
                optimizer.state.pop(parameter, None)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def gradients_are_zeroed_before_the_iteration_ends(strategy: Strategy) -> None:
    """And once before the loop: what follows the step changes state that a group which rejoins must have, too."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    average = strategy.register("average", torch.optim.swa_utils.AveragedModel(module))
    optimizer.zero_grad()
    for x in strategy.batches(6, 4):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        average.update_parameters(module)
        for weight in module.parameters():
            weight.data.clamp_(-0.3, 0.3)
    strategy.keep(average)


@loop
def a_copied_optimizer(strategy: Strategy) -> None:
    """With the model that it steps, to try something out."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        copied, its_optimizer = copy.deepcopy((module, optimizer))
        its_optimizer.zero_grad()
        copied(torch.ones(2, 4)).square().mean().backward()
        its_optimizer.step()
    # Only the last copy is kept, since a group that has rejoined lacks the earlier ones.
    strategy.keep(copied)
