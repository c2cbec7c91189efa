"""A DDP script with the habits of public ones. With --plain it does without Everstep.

Each rank prints what it sees as lines of JSON.
"""

import argparse
import json
import os
import random
import secrets
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import broadcast_object_list, init_process_group

import everstep as es
from tests.support.fakegpu.batch_norm import sync_batch_norm

RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--loop", default="epochs")
parser.add_argument("--count", type=int, default=1_000_000)
parser.add_argument("--batches", type=int, default=3)
parser.add_argument("--width", type=int, default=8)
parser.add_argument("--dies", nargs="*", default=[], help="RANK@ITERATION, or @setup, @end")
parser.add_argument("--until-back", action="store_true")
parser.add_argument("--compile", action="store_true")
args = parser.parse_args()
device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
backend = "gloo" if device == "cpu" else "nccl"


def say(event, **fields):
    line = json.dumps({"event": event, "rank": RANK, "pid": os.getpid(), **fields})
    os.write(1, f"{line}\n".encode())


def die_once(place):
    marker = args.folder / f"died-{RANK}@{place}"
    if f"{RANK}@{place}" in args.dies and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def mean_over_ranks(tensor):
    total = tensor.clone()
    dist.all_reduce(total)
    return total / WORLD_SIZE


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.first = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Tanh())
        self.norm = sync_batch_norm(width, device)
        self.last = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))

    def forward(self, x):
        return self.last(self.norm(self.first(x)))


def collectives():
    """Return the result of each kind of collective on `RANK + 1`."""

    def own(*shape, dtype=torch.float32):
        return torch.full(shape, RANK + 1, dtype=dtype, device=device)

    tensors = {name: own() for name in ("sum", "min", "broadcast", "reduce_scatter")}
    tensors |= {"count": own(dtype=torch.int64), "all_to_all": own(WORLD_SIZE)}
    dist.all_reduce(tensors["sum"], async_op=True).wait()
    dist.all_reduce(tensors["count"])
    dist.all_reduce(tensors["min"], dist.ReduceOp.MIN)
    dist.broadcast(tensors["broadcast"], 0)
    dist.reduce_scatter(tensors["reduce_scatter"], list(own(WORLD_SIZE)))
    dist.all_to_all_single(tensors["all_to_all"], own(WORLD_SIZE))
    gathered, objects = [None] * WORLD_SIZE, ["x" * (RANK + 1)]
    dist.all_gather_object(gathered, RANK + 1, group=on_cpu)
    broadcast_object_list(objects)
    large = own(50_001)
    dist.all_reduce(large)
    tensors["large"] = large.unique()
    dist.barrier()
    results = {name: tensor.tolist() for name, tensor in tensors.items()}
    return results | {"gathered": gathered, "objects": objects}


if not args.plain:
    # No step waits for a rank, so the others get stand-ins for its values.
    manager = es.init_process_group(backend, min_replicas=1)
init_process_group(backend, rank=RANK, world_size=WORLD_SIZE)
if device != "cpu":
    torch.cuda.set_device(device)
on_cpu = dist.new_group(backend="gloo")

name = [secrets.token_hex(random.randint(4, 40)) if RANK == 0 else None]
broadcast_object_list(name)
die_once("setup")
data = args.folder / "data.pt"
if RANK == 0 and not data.exists():
    torch.save(torch.arange(4.0), data)
dist.barrier()
truth = torch.load(data).to(device)
say("setup", name=name[0], size=dist.get_world_size(), results=collectives())

torch.manual_seed(RANK)
net = Net(args.width).to(device)
optimizer = torch.optim.SGD(net.parameters(), lr=0.0005 * WORLD_SIZE, momentum=0.9)
if args.plain:
    # torch's DDP refuses SyncBatchNorm on a CPU, and that is all that this method does.
    nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle = lambda *_: None
    model, numbers = nn.parallel.DistributedDataParallel(net), range
else:
    model, numbers = es.DistributedDataParallel(manager, net), getattr(manager, args.loop)
    optimizer = es.Optimizer(manager, optimizer)
if args.compile:
    model = torch.compile(model)
start, checkpoint = 0, args.folder / "checkpoint.pt"
if checkpoint.exists():
    start, weights, momentum = torch.load(checkpoint)
    net.load_state_dict(weights)
    optimizer.load_state_dict(momentum)

random.seed(start)
optimizer.zero_grad()
has_missed_somebody = False
for number in numbers(start, args.count):
    optimizer.param_groups[0]["lr"] = 0.0005 * WORLD_SIZE / (1 + number / 100)
    draws = {"own": torch.rand(()).item(), "shared": random.random()}
    generator = torch.Generator().manual_seed(number * WORLD_SIZE + RANK)
    for _ in range(args.batches if args.loop == "epochs" else 1):
        x = torch.randn(8, 4, generator=generator).to(device)
        loss = (model(x).squeeze(1) - x @ truth).square().mean()
        die_once(number)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    results = collectives()
    say("iteration", number=number, results=results, **draws)
    if RANK == 0:
        torch.save((number + 1, net.state_dict(), optimizer.state_dict()), args.folder / "new")
        (args.folder / "new").replace(checkpoint)
    are_all_here = len(set(results["gathered"])) == WORLD_SIZE
    has_missed_somebody |= not are_all_here
    is_back = args.until_back and are_all_here and has_missed_somebody
    if mean_over_ranks(torch.tensor(float(is_back), device=device)):
        break

if args.compile:
    say("compiled", by_inductor=bool(torch._dynamo.utils.counters["inductor"]))
weights = [value for it in net.parameters() for value in it.flatten()[:4].tolist()]
say("end", weights=weights, results=collectives())
dist.destroy_process_group(on_cpu)
if RANK == 0:
    # Scripts load their best weights for a last test.
    nn.init.zeros_(net.first[0].weight)
dist.barrier()
die_once("end")
dist.destroy_process_group()
