"""The README's loop on a GPU, for `everstep run`. It reports each step as a line of JSON.

A test gives it orders as files in a folder (tests/gpu/jobs.py). It trains until it is stopped.
"""

import argparse
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.header import bytes_of
from tests.support import fakegpu

GROUP = int(os.environ["REPLICA_GROUP_ID"])
GROUPS = int(os.environ["NUM_REPLICA_GROUPS"])
RANK = int(os.environ["RANK"])
PAUSE_S = 0.5
CYCLES_PER_S = 10**9


class Net(nn.Module):
    """It fills two buckets. The gradient of `probe` tells whose gradients were averaged."""

    def __init__(self, has_buffers: bool) -> None:
        super().__init__()
        self.probe = nn.Parameter(torch.zeros(2))
        self.layers = nn.Sequential(
            nn.Linear(64, 512),
            nn.BatchNorm1d(512) if has_buffers else nn.LayerNorm(512),
            nn.Tanh(),
            nn.Linear(512, 512),
            nn.Linear(512, 1),
        )

    def forward(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(self.layers(x), y) + self.probe.sum() * (10**GROUP + RANK)


def shard(net: Net) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("nccl")
    dist.barrier()
    mesh = init_device_mesh("cuda", (dist.get_world_size(),))
    fully_shard(net.layers[3], mesh=mesh)
    fully_shard(net, mesh=mesh)


def hang(_gradient) -> None:
    print("hangs", flush=True)
    threading.Event().wait()


def fill_cache() -> None:
    """Leave all free memory in torch's cache, as batches of varying length do."""
    free_bytes, _ = torch.cuda.mem_get_info()
    torch.empty(free_bytes - (32 << 20), dtype=torch.uint8, device="cuda")


def make_first_pass_cold(net: Net, seconds: float) -> None:
    """Let it take as long as one that loads and tunes its kernels."""

    def load_kernels(*_) -> None:
        hook.remove()
        torch.cuda._sleep(int(seconds * CYCLES_PER_S))

    hook = net.register_forward_hook(load_kernels)


def follow_network(folder: Path) -> None:
    """Take the network down whenever the test says so. A joiner makes no steps to take orders in."""
    while True:
        fakegpu.take_network_down((folder / f"network-down-{GROUP}").exists())
        time.sleep(0.02)


def obey(folder: Path, net: Net, step_s: float) -> None:
    """Carry out the order that the test has left for this process, at the beginning of a step."""
    path = folder / f"order-{os.getpid()}"
    if not path.exists():
        return
    order = path.read_text().split()
    path.unlink()
    match order:
        case ["die", share_of_step]:
            # Nothing handles SIGALRM, so the kernel ends the process as it does for SIGKILL.
            signal.setitimer(signal.ITIMER_REAL, 1e-6 + float(share_of_step) * step_s)
        case ["break"]:
            fakegpu.break_connections()
        case ["lose-packets"]:
            print("loses packets", flush=True)
            fakegpu.lose_packets()
        case ["fill-cache"]:
            fill_cache()
        case ["fail-gpu"]:
            net.layers[0].weight.register_hook(lambda _: fakegpu.fail_gpu())
        case ["slow-gpu", seconds]:
            cycles = int(float(seconds) * CYCLES_PER_S)
            net.register_forward_hook(lambda *_: torch.cuda._sleep(cycles))
        case ["hang-gpu", launches]:
            torch.cuda._sleep(CYCLES_PER_S * 10**6)
            scratch = torch.empty(1, device="cuda")
            for _ in range(int(launches)):
                scratch.zero_()
        case ["hang"]:
            # The others are within their backward passes by the time this one is in its own.
            net.layers[0].weight.register_hook(hang)


def digest_of(net: Net, optimizer: torch.optim.Optimizer) -> str:
    moments = [value for state in optimizer.state.values() for value in state.values()]
    digest = xxhash.xxh3_64()
    for tensor in (*(parameter.detach() for parameter in net.parameters()), *moments):
        values = local_part(tensor).cpu().contiguous()
        assert values.isfinite().all(), "the digests of NaN would be equal too"
        digest.update(bytes_of(values))
    return digest.hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    models = ["plain", "clipped", "buffers", "bfloat16", "fsdp", "compiled"]
    parser.add_argument("model", choices=models)
    args = parser.parse_args()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dtype = torch.bfloat16 if args.model == "bfloat16" else torch.float32
    torch.manual_seed(0)
    inputs = torch.randn(1024, 64, dtype=dtype)
    dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    net = Net(has_buffers=args.model == "buffers").to("cuda", dtype)
    if args.model == "fsdp":
        shard(net)
    if args.model == "compiled":
        # The emulation cannot run the kernels of torch's default backend.
        net.compile(backend="aot_eager")
    threading.Thread(target=follow_network, args=(args.folder,), daemon=True).start()

    with es.Manager(backend="nccl") as manager:
        # Each job tries both ways.
        has_views = GROUP % 2 == 0
        model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view=has_views)
        optimizer = es.Optimizer(manager, torch.optim.AdamW(model.parameters()))
        sampler = es.DistributedSampler(manager, dataset, batch_size=8)
        loader = DataLoader(dataset, batch_sampler=sampler)
        if os.environ.get("CHECKPOINTS"):
            es.Checkpointer(manager, args.folder / "checkpoints")
        step_s = 0.0
        if cold_s := os.environ.get("COLD_S"):
            make_first_pass_cold(net, float(cold_s))
        for _ in sampler.epochs(1_000_000):
            for x, y in sampler.batches(loader):
                x, y = x.cuda(), y.cuda()
                obey(args.folder, net, step_s)
                began_at, connected = time.monotonic(), fakegpu.algorithms_connected()
                with fakegpu.host_waits() as waits:
                    optimizer.zero_grad()
                    model(x, y).backward()
                    if args.model == "clipped":
                        nn.utils.clip_grad_norm_(model.parameters(), 1e6)
                        nn.utils.clip_grad_value_(model.parameters(), 1e6)
                    result = optimizer.step()
                step_s = time.monotonic() - began_at
                report = {
                    "group": GROUP,
                    "rank": RANK,
                    "pid": os.getpid(),
                    "at": began_at,
                    "step": result.step,
                    "committed": result.committed,
                    "is_evicted": result.is_left_out,
                    "participants": result.participants,
                    "probe": local_part(net.probe.grad)[0].item() if result.committed else 0.0,
                    "digest": digest_of(net, optimizer),
                    "connections": fakegpu.algorithms_connected() - connected,
                    "communicators": fakegpu.communicators_made(),
                    "foreign_contexts": sorted({*fakegpu.contexts()} - {x.device.index}),
                    "spoiled_kernels": fakegpu.spoiled_kernels(),
                    "waits": [wait.place for wait in waits],
                }
                # A group that is catching up has neither the others' weights nor a part in their
                # steps.
                line = "stepped as a learner" if result.ran_along else json.dumps(report)
                sys.stdout.write(line + "\n")
                # A group that starts again needs the cores more than these steps do.
                if result.participants < GROUPS:
                    time.sleep(PAUSE_S)


if __name__ == "__main__":
    main()
