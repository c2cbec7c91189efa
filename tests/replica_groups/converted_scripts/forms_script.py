"""Makes each form of collective that scripts use, and prints what came of it on every rank."""

import json
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional

import everstep as es
from tests.support.fakegpu.batch_norm import sync_batch_norm

manager = es.init_process_group()
RANK, SIZE = dist.get_rank(), dist.get_world_size()
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
WORLD = dist.group.WORLD
OWN_GROUP, _ = dist.new_subgroups(int(os.environ["RANKS_PER_GROUP"]))


def of_rank(rank, *shape):
    return torch.full(shape, rank + 1.0, device=DEVICE)


def of_all(*shape):
    return [of_rank(rank, *shape) for rank in range(SIZE)]


def gather_into_one_row():
    gathered = torch.empty(1, 3 * SIZE, device=DEVICE)
    dist.all_gather_into_tensor(gathered, of_rank(RANK, 3))
    return gathered, torch.cat(of_all(3)).unsqueeze(0)


def gather_of_unequal_sizes():
    expected = [of_rank(rank, 1 + 9 * rank) for rank in range(SIZE)]
    gathered = list(map(torch.zeros_like, expected))
    dist.all_gather(gathered, expected[RANK])
    return gathered, expected


def reduce_scatter_of_unequal_sizes():
    parts = [of_rank(rank, 1 + rank) for rank in range(SIZE)]
    own = torch.zeros_like(parts[RANK])
    dist.reduce_scatter(own, parts)
    return own, parts[RANK] * SIZE


def functional_gather():
    return functional.all_gather_tensor(of_rank(RANK, 2), 0, WORLD) + 0, torch.cat(of_all(2))


def functional_reduce_scatter():
    own = functional.reduce_scatter_tensor(torch.cat(of_all(2)), "sum", 0, WORLD)
    return own + 0, of_rank(RANK, 2) * SIZE


@torch.compile(backend="aot_eager")
def _doubled_of_all(own):
    gathered = own.new_empty(SIZE * len(own))
    dist.all_gather_into_tensor(gathered, own * 2)
    return gathered + 1


def compiled_gather():
    return _doubled_of_all(of_rank(RANK, 2)), torch.cat(of_all(2)) * 2 + 1


@torch.compile(backend="eager")
def gather_at_a_graph_break():
    """The compiler does not take an asynchronous collective into its graph."""
    gathered = torch.empty(SIZE * 2, device=DEVICE)
    dist.all_gather_into_tensor(gathered, of_rank(RANK, 2), async_op=True).wait()
    return gathered, torch.cat(of_all(2))


def broadcast_within_own_group():
    last = dist.get_process_group_ranks(OWN_GROUP)[-1]
    tensor = of_rank(RANK, 2)
    dist.broadcast(tensor, last, OWN_GROUP)
    return tensor, of_rank(last, 2)


def batch_norm_over(group):
    """Return this rank's output and gradient, and those of a plain layer that sees all batches."""
    ranks = dist.get_process_group_ranks(group)
    seeds = [torch.Generator().manual_seed(rank) for rank in ranks]
    batches = [torch.randn(4, 3, 2, generator=seed).to(DEVICE).requires_grad_() for seed in seeds]
    own = batches[ranks.index(RANK)]
    layer, plain = sync_batch_norm(3, DEVICE, group), nn.BatchNorm1d(3, device=DEVICE)
    output, outputs = layer(own), plain(torch.cat(batches))
    (gradient,), (expected,) = (
        torch.autograd.grad(it.sin().sum(), own) for it in (output, outputs)
    )
    own_part = outputs.chunk(len(ranks))[ranks.index(RANK)]
    return (output, gradient, layer.running_var), (own_part, expected, plain.running_var)


def batch_norm_over_the_job():
    return batch_norm_over(WORLD)


def batch_norm_over_own_group():
    return batch_norm_over(OWN_GROUP)


def sparse_sum():
    dist.all_reduce(of_rank(RANK, 2).cpu().to_sparse())


def product():
    dist.all_reduce(of_rank(RANK, 2), dist.ReduceOp.PRODUCT)


def gather_without_room():
    dist.all_gather_into_tensor(of_rank(RANK, SIZE), of_rank(RANK, 2))


def scatter_of_objects_into_nothing():
    dist.scatter_object_list([], [None] * SIZE)


def outcome_of(form):
    try:
        torch.testing.assert_close(*form(), rtol=1e-4, atol=1e-5)
    except (AssertionError, AttributeError, RuntimeError, ValueError, es.ConfigError) as error:
        return f"{type(error).__name__}: {error}"
    return "right"


FORMS = (
    *(gather_into_one_row, gather_of_unequal_sizes, reduce_scatter_of_unequal_sizes),
    *(functional_gather, functional_reduce_scatter, compiled_gather, broadcast_within_own_group),
    *(gather_at_a_graph_break, batch_norm_over_the_job, batch_norm_over_own_group),
    *(sparse_sum, product, gather_without_room, scatter_of_objects_into_nothing),
)
model = es.DistributedDataParallel(manager, nn.Linear(1, 1).to(DEVICE))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))
for _ in manager.steps(1):
    outcomes = {form.__name__: outcome_of(form) for form in FORMS}
    os.write(1, f"{json.dumps({'event': 'forms', 'outcomes': outcomes})}\n".encode())
    model(of_rank(RANK, 1)).backward()
    optimizer.step()
dist.destroy_process_group()
