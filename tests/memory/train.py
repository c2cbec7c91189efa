"""An ordinary DDP or FSDP2 script with checkpoints on disk, which fails where a test asks.

A fault is "RANK:PLACE:ACTION", where the place is a step, "saveSTEP", "copiedSTEP" or "export".
Each happens once, in the order given. The script prints "ran STEP" for each step that it makes.
"""

import argparse
import copy
import itertools
import os
import signal
import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import everstep as es
from tests.memory.scripts import PlainLoops, save_unseen, wait_for_save

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("faults", nargs="*")
parser.add_argument("--plain", action="store_true")
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--forget", default="", choices=["", "counter", "scheduler"])
parser.add_argument("--second-stage", default="", choices=["", "named", "same"])
parser.add_argument("--ballast-mib", type=int, default=0)
args = parser.parse_args()

has_gpu = torch.cuda.is_available()
device = torch.device("cpu")
if has_gpu:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if has_gpu else "gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
pending = [n for n in range(len(args.faults)) if not (args.folder / f"fault{n}").exists()]


def may_fail(place):
    if not pending or not args.faults[pending[0]].startswith(f"{rank}:{place}:"):
        return
    (args.folder / f"fault{pending[0]}").write_text(str(os.getpid()))
    match args.faults[pending.pop(0)].split(":")[2]:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "halt":
            threading.Event().wait()
        case "raise":
            raise OSError("the storage is down")
        case "poison":
            progress["loss"] += float("nan")


class Tripwire:
    def state_dict(self):
        may_fail(f"save{progress['steps']}")
        return {}

    def load_state_dict(self, state):
        pass


def weights():
    state = net.state_dict()
    return {name: it.full_tensor() if args.fsdp else it for name, it in state.items()}


def train(batch):
    step = progress["steps"] + 1
    may_fail(f"copied{step - 1}")
    wait_for_save(memory)
    dist.barrier()
    may_fail(step)
    loss = (model(batch.to(device)) - 1).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    scheduler.step()
    progress["steps"] = step
    progress["loss"] += loss.detach()
    # This is equal on all ranks at first, and then no longer.
    progress["bank"] += 1 + rank * (step > 4)
    for average, value in zip(ema.parameters(), weights().values(), strict=True):
        average.lerp_(value, 0.1)
    if rank == 0:
        print("ran", step, flush=True)


torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(64, 256), nn.Dropout(0.2), nn.Linear(256, 64)).to(device)
ema = copy.deepcopy(net).requires_grad_(False)
data = torch.randn(32 * world_size, 64)
torch.manual_seed(1 + rank)
sampler = DistributedSampler(data)
loader = DataLoader(data, 4, sampler=sampler, pin_memory=has_gpu)
if args.fsdp:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(net, mesh=dist.init_device_mesh(device.type, (world_size,)))
else:
    model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
progress = {"steps": 0, "loss": torch.zeros((), device=device)}
progress["bank"] = torch.zeros(4096, device=device)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}

start = 0
if (args.folder / "last.pt").exists():
    saved = torch.load(args.folder / "last.pt")
    for name, part in parts.items():
        part.load_state_dict(saved[name])
    progress["steps"] = saved["steps"]
    start = saved["epoch"] + 1

objects = parts | {"progress": progress}
objects |= {"ballast": {"bytes": torch.ones(args.ballast_mib << 20, dtype=torch.uint8)}}
if args.forget == "scheduler":
    del objects["scheduler"]
if not args.forget:
    # The ranks have different objects.
    objects |= {"ema": ema} if rank == 0 else {"tripwire": Tripwire()}
Loops = PlainLoops if args.plain else es.MemoryCheckpointer
# Only rank 0 saves its EMA. With --forget, the script's other variables are not saved either.
memory = Loops(objects, every_steps=3, ignore=["pending", "ema"], find_state=not args.forget)

counter = 0
counts = itertools.count(1)
for epoch in memory.epochs(start, 3):
    sampler.set_epoch(epoch)
    for _, batch in memory.enumerate(loader):
        train(batch)
        if args.forget == "counter":
            counter = next(counts)
    if progress["loss"].isnan():
        raise ValueError("the loss is NaN")
    dist.barrier()
    if rank == 0 and not args.fsdp:
        state = {name: part.state_dict() for name, part in parts.items()}
        save_unseen({"epoch": epoch, "steps": progress["steps"], **state}, args.folder / "last.pt")

if args.second_stage:
    if args.second_stage == "named":
        memory = Loops(objects, every_steps=3, name="finetune", ignore=["pending", "ema"])
    for _ in memory.steps(8):
        train(torch.randn(4, 64))

result = {"model": weights(), "progress": progress, "ema": ema.state_dict() if rank == 0 else {}}
may_fail("export")
torch.save(result, args.folder / f"result{rank}.pt")
dist.barrier()
dist.destroy_process_group()
if args.plain:
    # Gloo may abort while Python ends.
    os._exit(0)
