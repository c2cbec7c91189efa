"""A loop over steps with checkpoints of its own. All ranks train on the same batch."""

import os
import sys

import torch

import everstep as es
from tests.replica_groups.faults_by_line import parts

os.makedirs("run", exist_ok=True)
batches = parts.SAMPLES.split(parts.GLOBAL_BATCH_SIZE)
with es.Manager() as manager:
    rank, net, steps = manager.rank, parts.Net(), 0
    net.load_state_dict(torch.load("pretrained.pt"))
    optimizer = es.Optimizer(manager, parts.optimizer_of(net))
    scheduler = parts.scheduler_of(optimizer)
    objects = {"model": net, "scheduler": scheduler, "optimizer": optimizer}
    if path := parts.newest_checkpoint():
        saved = torch.load(path)
        for name, part in objects.items():
            part.load_state_dict(saved[name])
        steps = saved["steps"]
    model = es.DistributedDataParallel(manager, net)

    for step in manager.steps(steps, int(sys.argv[1])):
        optimizer.zero_grad()
        model(batches[step % len(batches)]).backward()
        if optimizer.step():
            scheduler.step()
            steps += 1
            if steps % parts.STEPS_PER_EPOCH == 0:
                manager.save(parts.state_of(**objects, steps=steps), f"run/step-{steps}.pt")

net.fold()
state = parts.state_of(**objects, steps=steps)
parts.save(state, f"end-{rank}.pt")
if manager.is_main:
    torch.save(state, "export.pt")
print("done")
