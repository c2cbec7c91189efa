"""The language model under torch's DDP, with checkpoints as a careful user writes them.

A save is atomic, a failed one does not end the job, and a checkpoint that does not load is skipped.
The position in the data follows from the step.
"""

import datetime
import os
import sys
from pathlib import Path

import task
import torch
import torch.distributed as dist

from everstep.commands.fault_injection.probe import Vote, note_batch, note_vote

# This is Everstep's shortest limit for a hang. torch's default is 30 minutes.
TIMEOUT = datetime.timedelta(seconds=float(os.environ["RIVAL_TIMEOUT_S"]))


def main() -> None:
    args = task.parse()
    rows, _ = task.make_texts(args.model)
    net = task.make_model(args.model)
    optimizer, scheduler = task.make_optimizer(net)
    parts = {"model": net, "optimizer": optimizer, "scheduler": scheduler}
    load_newest(Path(args.checkpoints), parts)

    # The short timeout must not apply while other nodes are still starting.
    dist.init_process_group("gloo")
    group = dist.new_group(timeout=TIMEOUT)
    model = torch.nn.parallel.DistributedDataParallel(net, process_group=group)
    for step in range(scheduler.last_epoch, args.steps):
        indices = batch_of(step, dist.get_rank(), dist.get_world_size(), len(rows))
        note_batch(indices, len(rows))
        optimizer.zero_grad()
        task.loss_of(model, rows[indices]).backward()
        note_vote(Vote(number=step + 1))
        optimizer.step()
        scheduler.step()
        if dist.get_rank() == 0 and (step + 1) % args.save_every == 0:
            save(Path(args.checkpoints), step + 1, parts)


def batch_of(step: int, rank: int, ranks: int, dataset_size: int) -> list[int]:
    """Return a rank's samples for this step. Each epoch has an order of its own."""
    first = (step * ranks + rank) * task.BATCH_SIZE
    indices = []
    for position in range(first, first + task.BATCH_SIZE):
        epoch, offset = divmod(position, dataset_size)
        order = torch.randperm(dataset_size, generator=torch.Generator().manual_seed(epoch))
        indices.append(int(order[offset]))
    return indices


def save(folder: Path, step: int, parts: dict) -> None:
    draft = folder / f"draft-{step}"
    try:
        torch.save({name: part.state_dict() for name, part in parts.items()}, draft)
        draft.rename(folder / f"{step:08}.pt")
        for old in [*sorted(folder.glob("*.pt"))[:-3], *folder.glob("draft-*")]:
            old.unlink()
    except (OSError, RuntimeError) as error:
        print(f"step {step} was not saved: {error}", file=sys.stderr)


def load_newest(folder: Path, parts: dict) -> None:
    for file in sorted(folder.glob("*.pt"), reverse=True):
        try:
            state = torch.load(file)
        except (OSError, RuntimeError) as error:
            print(f"{file} does not load: {error}", file=sys.stderr)
            continue
        for name, part in parts.items():
            part.load_state_dict(state[name])
        return


if __name__ == "__main__":
    main()
