"""The language model under torchft. Each node is a replica group, which torchrun restarts.

Gradients go through `Manager.allreduce` as one flat tensor, because with torchft's
DistributedDataParallel on Gloo every survivor of a kill crashes. As with torchft's sampler, each
group has a fixed share of the data. Checkpoints are those of with_torchrun.py.
"""

import os
import socket
import sys
from pathlib import Path

import task
import torch
import torch.distributed as dist
from torchft import Manager, ProcessGroupGloo
from with_torchrun import TIMEOUT, batch_of, load_newest, save

from everstep.commands.fault_injection.probe import Vote, note_batch, note_vote


def main() -> None:
    lighthouse, share, groups, *arguments = sys.argv[1:]
    args = task.parse(arguments)
    rows, _ = task.make_texts(args.model)
    net = task.make_model(args.model)
    optimizer, scheduler = task.make_optimizer(net)
    parts = {"model": net, "optimizer": optimizer, "scheduler": scheduler}

    def state_dict() -> dict:
        return {name: part.state_dict() for name, part in parts.items()}

    def load_state_dict(state: dict) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    rank, ranks, store = meet_own_group()
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load_state_dict,
        state_dict=state_dict,
        # With 1, a node that is cut off from the others but not from the lighthouse trains alone.
        min_replica_size=2,
        timeout=TIMEOUT,
        store_addr=socket.gethostname(),
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=f"group{share}",
        init_sync=False,
    )
    saved = parts | {"manager": manager}
    load_newest(Path(args.checkpoints), saved)

    while manager.current_step() < args.steps:
        manager.start_quorum()
        place = int(share) * ranks + rank
        indices = batch_of(manager.current_step(), place, int(groups) * ranks, len(rows))
        note_batch(indices, len(rows))
        optimizer.zero_grad()
        task.loss_of(net, rows[indices]).backward()
        average(manager, [parameter.grad for parameter in net.parameters()], ranks)
        counts = manager.is_participating()
        is_committed = manager.should_commit()
        note_vote(Vote(manager.current_step(), manager.num_participants(), is_committed, counts))
        if is_committed:
            optimizer.step()
            scheduler.step()
            is_first = rank == 0 and manager.participating_rank() == 0
            if is_first and manager.current_step() % args.save_every == 0:
                save(Path(args.checkpoints), manager.current_step(), saved)


def meet_own_group() -> tuple[int, int, dist.TCPStore]:
    """Return this rank, the group's size, and a store without the keys of an earlier start."""
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = dist.TCPStore("localhost", 29700, ranks, is_master=rank == 0)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    return rank, ranks, store


def average(manager: Manager, gradients: list[torch.Tensor], ranks: int) -> None:
    """Average within the group, and then each rank's part of that between the groups."""
    flat = torch.cat([gradient.flatten() for gradient in gradients]) / ranks
    dist.all_reduce(flat)
    parts = flat.chunk(ranks)
    manager.allreduce(parts[dist.get_rank()]).wait()
    for rank, part in enumerate(parts):
        dist.broadcast(part, rank)
    for gradient, part in zip(gradients, flat.split([it.numel() for it in gradients]), strict=True):
        gradient.copy_(part.view_as(gradient))


if __name__ == "__main__":
    main()
