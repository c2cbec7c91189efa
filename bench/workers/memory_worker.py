"""The training script of bench/memory/checkpoints.py. Rank 0 appends its figures to a file.

A small model makes the steps. The bulk of the state is a second module, which every save copies.
"""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

import everstep as es
from everstep.core.memory.history import Holdings
from everstep.core.memory.messages import GetHoldings
from everstep.memory.nodes.agent_client import AgentClient
from everstep.settings.worker_environment import memory_server_address
from everstep.state.sharded import local_of

sys.path.insert(0, str(Path(__file__).parents[1]))
import devices

TENSORS = 64
EVERY_STEPS = 2
LAST_SAVE = 10

parser = argparse.ArgumentParser()
parser.add_argument("task", choices=["memory", "disk", "steps"])
parser.add_argument("folder", type=Path)
parser.add_argument("--mib", type=int)
parser.add_argument("--fsdp", action="store_true")
devices.add_option(parser)
args = parser.parse_args()

rank = int(os.environ["RANK"])
devices.take_own(args.device, rank)
# torch 2.16 would choose the GPU by LOCAL_RANK, which is 0 on both of the nodes on this machine.
gpu = torch.device("cuda", torch.cuda.current_device()) if args.device == "cuda" else None
dist.init_process_group(devices.backend(args.device), device_id=gpu)
on_host = dist.new_group(backend="gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 512)).to(args.device)
bulk = nn.Module()
for number in range(TENSORS):
    # The shards must differ, or they would count as equal on all ranks, and not be replicated.
    values = torch.arange(float((args.mib << 18) // TENSORS), device=args.device)
    bulk.register_parameter(f"table{number}", nn.Parameter(values))
if args.fsdp:
    mesh = dist.init_device_mesh(args.device, (dist.get_world_size(),))
    fully_shard(model, mesh=mesh)
    fully_shard(bulk, mesh=mesh)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
objects = {"model": model, "optimizer": optimizer, "bulk": bulk}


def note(name, value):
    if rank == 0:
        with (args.folder / "figures").open("a") as file:
            print(json.dumps([name, value]), file=file)


def together():
    if args.device == "cuda":
        torch.cuda.synchronize()
    dist.barrier(on_host)
    return time.monotonic()


def train(step):
    seeded = torch.Generator().manual_seed(2 * step + rank)
    inputs = torch.randn(512, 512, generator=seeded).to(args.device)
    loss = (model(inputs) - inputs.sin()).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss


def train_or_die(step):
    killed = args.folder / "killed"
    loss = train(step).item()
    if killed.exists():
        note("after_kill_s", time.monotonic() - float(killed.read_text()))
        note("loss", loss)
    together()
    if step == LAST_SAVE and rank == 1 and not killed.exists():
        while not (args.folder / "may_kill").exists():
            time.sleep(0.05)
        killed.write_text(str(time.monotonic()))
        os.kill(os.getpid(), signal.SIGKILL)


def state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "bulk": bulk.state_dict()}


def with_memory():
    is_first_attempt = not (args.folder / "killed").exists()
    tensors = [local_of(it) for it in bulk.parameters()] if is_first_attempt else []
    copies = [torch.zeros_like(it, device="cpu") for it in tensors]
    agent = AgentClient(memory_server_address(), "")
    left_at = 0.0
    # The search for the script's variables would add `copies` to the state.
    memory = es.MemoryCheckpointer(objects, every_steps=EVERY_STEPS, find_state=False)
    for step in memory.steps(LAST_SAVE + 2):
        if is_first_attempt and step and step % EVERY_STEPS == 0:
            note("pause_s", together() - left_at)
            while agent.ask(GetHoldings(), Holdings).oldest_valid.step < step:
                assert time.monotonic() < left_at + 60, "the save has not come in time"
                time.sleep(0.02)
            note("complete_s", time.monotonic() - left_at)
            wait_until_idle()
            began_at = together()
            for copy, tensor in zip(copies, tensors, strict=True):
                copy.copy_(tensor)
            note("plain_copy_s", together() - began_at)
        train_or_die(step)
        if is_first_attempt:
            wait_until_idle()
        left_at = together()


def wait_until_idle():
    """Wait for the background work of a save, which would disturb the next measurement."""
    for _ in range(50):
        before_s = time.process_time()
        time.sleep(0.2)
        if time.process_time() - before_s < 0.02:
            return


def with_disk():
    folder = args.folder / "checkpoint"
    start = 0
    if (args.folder / "killed").exists():
        saved = state()
        dcp.load(saved, checkpoint_id=folder, process_group=on_host)
        set_state_dict(
            model, optimizer, model_state_dict=saved["model"], optim_state_dict=saved["optimizer"]
        )
        start = LAST_SAVE
    for step in range(start, LAST_SAVE + 2):
        if not start and LAST_SAVE - 3 < step <= LAST_SAVE:
            began_at = together()
            future = dcp.async_save(state(), checkpoint_id=folder, process_group=on_host)
            note("pause_s", time.monotonic() - began_at)
            future.result()
            note("complete_s", together() - began_at)
        train_or_die(step)


def only_steps():
    steps = es.MemoryCheckpointer(objects).steps if memory_server_address() else range
    left_at = time.monotonic()
    for step in steps(10**9):
        between_s = time.monotonic() - left_at
        train(step).item()
        note("step", [time.monotonic(), between_s])
        if memory_server_address() and step % 200 == 0:
            note(
                "saved",
                AgentClient(memory_server_address(), "")
                .ask(GetHoldings(), Holdings)
                .oldest_valid.step,
            )
        left_at = time.monotonic()


{"memory": with_memory, "disk": with_disk, "steps": only_steps}[args.task]()
together()
# Gloo may abort while Python ends.
os._exit(0)
