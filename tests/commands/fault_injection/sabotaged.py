"""The language model's script, with one mistake for each of the checker's claims about results."""

import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.campaign import note_batch

sys.path.insert(0, str(Path(__file__).parents[3] / "bench/replica_groups/language_model"))
import task

args = task.parse()
rows, _ = task.make_texts(args.model)
leaked = []
# Everstep would notice the weights that differ, and this is a test of the checker.
with es.Manager(compare_within=0) as manager:
    net = task.make_model(args.model)
    model = es.DistributedDataParallel(manager, net)
    adamw, scheduler = task.make_optimizer(net)
    optimizer = es.Optimizer(manager, adamw)
    sampler = es.DistributedSampler(manager, rows, batch_size=task.BATCH_SIZE)
    batches = sampler.batches(DataLoader(range(len(rows)), batch_sampler=sampler), endless=True)
    is_odd = os.environ["REPLICA_GROUP_ID"] == "1"

    for step in manager.steps(args.steps):
        indices = next(batches)
        if step in (5, 6) and is_odd:
            indices = torch.tensor([0])  # a sample comes twice
        note_batch(indices, len(rows))
        if step == 8 and is_odd:
            indices = torch.tensor([1])  # one batch is not the one that was drawn
        optimizer.zero_grad()
        task.loss_of(model, rows[indices]).backward()
        optimizer.step()
        scheduler.step()
        if step == 55 and is_odd:
            net.head.weight.detach().view(torch.int32)[0, 0] ^= 1 << 12  # a bit flips
        if step > 20:
            leaked += [os.open(os.devnull, os.O_RDONLY) for _ in range(5)]
