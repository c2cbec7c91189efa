"""A loop over epochs that registers nothing. Its average of the weights makes a joiner wait."""

import functools
import sys

import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.faults_by_line import parts

with es.Manager() as manager:
    rank, net = manager.rank, parts.Net()
    if manager.is_main:
        net.load_state_dict(torch.load("pretrained.pt"))
    average = AveragedModel(net)
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, parts.optimizer_of(net))
    scheduler = parts.scheduler_of(optimizer)
    batch_size = parts.GLOBAL_BATCH_SIZE // manager.world_size
    sampler = es.DistributedSampler(manager, parts.SAMPLES, batch_size=batch_size)
    loader = DataLoader(parts.SAMPLES, batch_sampler=sampler)
    es.Checkpointer(manager, "run", every_steps=2, keep=100)
    steps, best, history = 0, 0.0, []

    for epoch in sampler.epochs(int(sys.argv[1]) // parts.STEPS_PER_EPOCH):
        total = 0
        for batch in sampler.batches(loader):
            optimizer.zero_grad()
            model(batch).backward()
            if optimizer.step():
                scheduler.step()
                average.update_parameters(net)
                steps += 1
                total += 1
        score = manager.evaluate(parts.VALIDATION, functools.partial(parts.measure, epoch)).item()
        history.append((epoch, score, total))
        if score > best:
            best = score
            manager.save(parts.state_of(model=net, epoch=epoch), "run/best.pt")

    state = parts.state_of(model=net, scheduler=scheduler, average=average, steps=steps)
    state |= {"best": best, "history": history}
    parts.save(state, f"end-{rank}.pt")
    manager.save(state, "export.pt")
print("done")
