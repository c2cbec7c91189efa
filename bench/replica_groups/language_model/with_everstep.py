"""The README's loop on the language model. The line with `note_batch` is for the checker."""

import logging

import task
import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from everstep.campaign import note_batch


def main() -> None:
    args = task.parse()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    rows, _ = task.make_texts(args.model)
    training_set = TensorDataset(torch.arange(len(rows)), rows)

    with es.Manager() as manager:
        net = task.make_model(args.model)
        model = es.DistributedDataParallel(manager, net)
        adamw, scheduler = task.make_optimizer(net)
        optimizer = es.Optimizer(manager, adamw)
        sampler = es.DistributedSampler(manager, training_set, batch_size=task.BATCH_SIZE)
        batches = sampler.batches(DataLoader(training_set, batch_sampler=sampler), endless=True)
        es.Checkpointer(manager, args.checkpoints, every_steps=args.save_every)

        for _ in manager.steps(args.steps):
            indices, tokens = next(batches)
            note_batch(indices, len(training_set))
            optimizer.zero_grad()
            task.loss_of(model, tokens).backward()
            optimizer.step()
            scheduler.step()


if __name__ == "__main__":
    main()
