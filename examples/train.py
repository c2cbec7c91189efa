"""A training script as people have them: a progress bar, a log, validation and checkpoints.

    everstep run --replica-groups auto --nproc-per-node 2 examples/train.py --steps 20000

Kill any part of it, or all of it: the same command resumes from the newest checkpoint. Without
`everstep run` the script trains alone. The bar needs tqdm, and the log needs tensorboard.
"""

import argparse
import atexit
import functools
import importlib.util
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import everstep as es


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


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, help="of the whole job; 2000 by default")
    parser.add_argument("--epochs", type=int, help="train and validate by epochs instead")
    parser.add_argument("--batch-size", type=int, default=32, help="of each process")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--eval-every", type=int, default=250, help="steps")
    parser.add_argument("--save-every", type=int, default=100, help="steps")
    parser.add_argument(
        "--checkpoints", default="checkpoints", help="directory, or URL such as s3://bucket/run"
    )
    args = parser.parse_args()
    if args.steps is None:
        args.steps = 2000 if args.epochs is None else 10**9
    return args


class Progress:
    """The bar and the log of the main rank.

    Both are made on first use. So the rank that takes over from a dead main rank gets them, too.
    """

    def __init__(self, steps: int | None) -> None:
        self._steps = steps

    @functools.cached_property
    def _bar(self):
        if importlib.util.find_spec("tqdm") is None:
            return None
        from tqdm import tqdm

        # It shows on a terminal only.
        return tqdm(total=self._steps, unit="step", disable=None)

    @functools.cached_property
    def _writer(self):
        if importlib.util.find_spec("tensorboard") is None:
            return None
        from torch.utils.tensorboard import SummaryWriter

        writer = SummaryWriter("runs/train")
        atexit.register(writer.close)
        return writer

    def show(self, step: int, **numbers: float) -> None:
        if self._bar is not None:
            self._bar.set_postfix(numbers, refresh=False)
            self._bar.update(step - self._bar.n)
        if self._writer is not None:
            for name, number in numbers.items():
                self._writer.add_scalar(name, number, step)

    def say(self, line: str) -> None:
        if self._bar is not None:
            self._bar.clear()
        print(line, flush=True)


def validate(manager: es.Manager, model: nn.Module, loader: DataLoader) -> float:
    """Return the accuracy. All ranks call this, and share the batches out among themselves."""

    def count_correct(batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return (model(x).argmax(1) == y).sum()

    model.eval()
    correct = manager.evaluate(loader, count_correct).item()
    model.train()
    return correct / len(loader.dataset)


def main() -> None:
    args = parse_arguments()
    # A log file gets a line for each checkpoint, too. On a terminal those would be too many.
    if not sys.stderr.isatty():
        es.configure_logging()
    training_set = make_dataset(8192, seed=1)
    validation_loader = DataLoader(make_dataset(1024, seed=2), batch_size=128)
    progress = Progress(args.steps if args.epochs is None else None)

    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, make_model())
        sgd = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, gamma=0.9995)
        optimizer = es.Optimizer(manager, sgd)
        sampler = es.DistributedSampler(manager, training_set, batch_size=args.batch_size)
        batches = sampler.batches(DataLoader(training_set, batch_sampler=sampler), endless=True)
        es.Checkpointer(manager, args.checkpoints, every_steps=args.save_every)

        for step in manager.steps(args.steps):
            epoch = sampler.epoch
            if args.epochs is not None and epoch >= args.epochs:
                break
            x, y = next(batches)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            scheduler.step()
            if manager.is_main:
                progress.show(step + 1, loss=loss.item())

            is_due = (step + 1) % args.eval_every == 0 or step + 1 == args.steps
            if is_due if args.epochs is None else sampler.epoch > epoch:
                accuracy = validate(manager, model, validation_loader)
                if manager.is_main:
                    progress.show(step + 1, accuracy=accuracy)
                    progress.say(f"epoch {epoch} step {step + 1} accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()
