"""One rank of a group whose model FSDP2 spreads over its ranks: `sharded.py FOLDER STEPS` trains up to step STEPS."""

import json
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import everstep as es


class Own:
    """A tensor that every rank has one of its own of."""

    def __init__(self, rank: int) -> None:
        self.value = torch.full((3,), float(rank))

    def state_dict(self) -> dict[str, object]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value.copy_(state["value"])


def main(folder: str, steps: int) -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
    fully_shard(net, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    own = Own(rank)
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        adamw = torch.optim.AdamW(net.parameters())
        optimizer = es.Optimizer(manager, adamw)
        manager.register("own", own)
        es.Checkpointer(manager, folder, every_steps=3)
        while manager.current_step() < steps:
            generator = torch.Generator().manual_seed(2 * manager.current_step() + rank)
            optimizer.zero_grad()
            model(torch.randn(6, 4, generator=generator)).square().mean().backward()
            optimizer.step()
            own.value += 1
    tensors: list[Any] = [
        tensor for p in net.parameters() for tensor in (p, adamw.state[p]["exp_avg"])
    ]
    shards = [tensor.to_local().tolist() for tensor in tensors]
    # in one piece
    sys.stdout.write(json.dumps({"rank": rank, "own": own.value.tolist(), "shards": shards}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
