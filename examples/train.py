"""A training script as people have them: epochs, validation, checkpoints, metrics. Kill any part of it, or all of it.

    everstep run --replica-groups 2 --max-restarts 10 examples/train.py --epochs 20

The same command started again goes on from the newest checkpoint. Without `everstep run` the script trains alone.
"""

import argparse
import logging

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import everstep as es

try:
    from torch.utils.tensorboard import SummaryWriter
except ImportError:  # pip install tensorboard
    SummaryWriter = None


def make_dataset(size: int, seed: int) -> TensorDataset:
    """Points in a plane, of two classes that are wound around each other."""
    generator = torch.Generator().manual_seed(seed)
    radius, label = (
        torch.rand(size, generator=generator),
        torch.randint(2, (size,), generator=generator),
    )
    angle = 6 * radius + torch.pi * label
    return TensorDataset(torch.stack([radius * angle.cos(), radius * angle.sin()], 1), label)


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(2, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 2)
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=32, help="of each replica group")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--save-every", type=int, default=100, help="steps")
    parser.add_argument(
        "--checkpoints", default="checkpoints", help="folder, or URL such as s3://bucket/run"
    )
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")

    training_set, validation_set = make_dataset(8192, seed=1), make_dataset(1024, seed=2)
    validation_loader = DataLoader(validation_set, batch_size=256)
    metrics = SummaryWriter() if SummaryWriter is not None else None

    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, make_model())
        sgd = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, gamma=0.9995)
        optimizer = es.Optimizer(manager, sgd)
        sampler = es.DistributedSampler(manager, training_set, batch_size=args.batch_size)
        loader = DataLoader(training_set, batch_sampler=sampler)
        es.Checkpointer(manager, args.checkpoints, every_steps=args.save_every)

        def count_correct(batch: list[torch.Tensor]) -> torch.Tensor:
            return (model(batch[0]).argmax(1) == batch[1]).sum()

        for epoch in sampler.epochs(args.epochs):
            for x, y in sampler.batches(loader):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(x), y)
                loss.backward()
                result = optimizer.step()
                scheduler.step()
                if metrics and manager.participating_rank() == 0:
                    metrics.add_scalar("loss", loss.item(), result.step)
            model.eval()
            accuracy = manager.evaluate(validation_loader, count_correct).item() / len(
                validation_set
            )
            model.train()
            if manager.participating_rank() == 0:
                print(
                    f"epoch {epoch} step {manager.current_step()} accuracy {accuracy:.3f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
