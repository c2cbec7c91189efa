"""A loop over steps that registers its counter and its average. A joiner catches up."""

import sys

import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.faults_by_line import parts


def progress_to_copy():
    return dict(progress)


net, progress = parts.Net(), {"steps": 0}
with es.Manager() as manager:
    rank = manager.rank
    if manager.is_main:
        net.load_state_dict(torch.load("pretrained.pt"))
    average = AveragedModel(net)
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, parts.optimizer_of(net))
    scheduler = parts.scheduler_of(optimizer)
    manager.register("average", average)
    manager.register_state_dict_fn("progress", progress.update, progress_to_copy)
    sampler = es.DistributedSampler(manager, parts.SAMPLES, batch_size=4)
    es.Checkpointer(manager, "run", every_steps=parts.STEPS_PER_EPOCH, keep=100)
    batches = sampler.batches(DataLoader(parts.SAMPLES, batch_sampler=sampler), endless=True)

    for _ in manager.steps(int(sys.argv[1])):
        batch = next(batches)
        optimizer.zero_grad()
        model(batch).backward()
        if optimizer.step():
            scheduler.step()
            average.update_parameters(net)
            progress["steps"] += 1

net.fold()
state = parts.state_of(model=net, scheduler=scheduler, average=average, **progress)
parts.save(state, f"end-{rank}.pt")
if manager.is_main:
    torch.save(state, "export.pt")
print("done")
