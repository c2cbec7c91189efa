"""One process of bench/replica_groups/throughput.py: it trains a model with torch's DDP or with Everstep.

It prints a line of JSON for each step, and trains until it is stopped. `at` is the monotonic clock,
which all processes of a machine share.
"""

import argparse
import json
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch
import torch.distributed as dist
from torch import nn

import everstep as es
from everstep.commands.demo.model import GPT

# The full one has 86 million parameters. The small one is for CPUs and emulated GPUs.
SIZES = {
    "full": {"context": 1024, "layers": 12, "width": 768},
    "small": {"context": 32, "layers": 2, "width": 96},
}
# The network for images has as many BatchNorm layers as ResNet-50.
IMAGE_SIZES = {"full": (53, 128, 56), "small": (3, 8, 8)}
MODELS = ("gpt", "batchnorm")
BATCH_SIZE = 4
CHECKPOINT_STEP = 10
STEPS_MAX = 10**9
KNOWN_NUMBERS = 1 << 20


def image_net(size: str) -> nn.Module:
    layers, channels, _ = IMAGE_SIZES[size]
    net = nn.Sequential()
    for _ in range(layers):
        net.extend(
            [nn.Conv2d(channels, channels, 3, padding=1), nn.BatchNorm2d(channels), nn.ReLU()]
        )
    return net


class Task:
    """The model, its optimizer and its batches, which are the same for both ways to train."""

    def __init__(self, model: str, size: str, device: str, number: int) -> None:
        self._device = device
        self._number = number
        self._uses_bfloat16 = size == "full" and device == "cuda" and torch.cuda.is_bf16_supported()
        self._has_images = model != "gpt"
        torch.manual_seed(0)
        if self._has_images:
            _, channels, side = IMAGE_SIZES[size]
            self._shape = (16 * BATCH_SIZE if size == "full" else BATCH_SIZE, channels, side, side)
            self.net = image_net(size).to(device)
        else:
            self._shape = (BATCH_SIZE, SIZES[size]["context"])
            self.net = GPT(**SIZES[size]).to(device)
        self.optimizer = torch.optim.AdamW(self.net.parameters(), lr=1e-4)
        torch.manual_seed(1 + number)

    def backward(self, model: nn.Module) -> None:
        with torch.autocast(self._device, torch.bfloat16, enabled=self._uses_bfloat16):
            if self._has_images:
                loss = model(torch.randn(self._shape, device=self._device)).square().mean()
            else:
                tokens = torch.randint(256, self._shape, device=self._device)
                loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten())
        loss.backward()

    def report(self, step: int, participants: int, is_right: bool = True) -> None:
        said = {
            "worker": self._number,
            "pid": os.getpid(),
            "at": time.monotonic(),
            "step": step,
            "participants": participants,
            "tokens": participants * self._shape[0] * (1 if self._has_images else self._shape[1]),
            "is_right": is_right,
        }
        sys.stdout.write(json.dumps(said) + "\n")
        sys.stdout.flush()


def train_with_ddp(task: Task, backend: str, checkpoint: Path) -> None:
    """Save one checkpoint early on, and resume from it after a restart."""
    dist.init_process_group(backend)
    step = 0
    if checkpoint.exists():
        saved = torch.load(checkpoint, map_location="cpu", weights_only=True)
        task.net.load_state_dict(saved["model"])
        task.optimizer.load_state_dict(saved["optimizer"])
        step = CHECKPOINT_STEP
    model = nn.parallel.DistributedDataParallel(task.net)
    while True:
        task.optimizer.zero_grad()
        task.backward(model)
        task.optimizer.step()
        step += 1
        if step == CHECKPOINT_STEP and dist.get_rank() == 0:
            state = {"model": task.net.state_dict(), "optimizer": task.optimizer.state_dict()}
            torch.save(state, checkpoint)
        task.report(step, dist.get_world_size())


def train_with_everstep(task: Task, backend: str) -> None:
    with es.Manager(backend=backend) as manager:
        model = es.DistributedDataParallel(manager, task.net)
        optimizer = es.Optimizer(manager, task.optimizer)
        for _ in manager.steps(STEPS_MAX):
            optimizer.zero_grad()
            task.backward(model)
            result = optimizer.step()
            if result and not result.ran_along:
                task.report(result.step, result.participants)


def train_with_checks(task: Task, backend: str, device: str) -> None:
    """Each step also averages ones, which shows a result that is rubbish."""
    with es.Manager(backend=backend, join="run_along") as manager:
        model = es.DistributedDataParallel(manager, task.net)
        optimizer = es.Optimizer(manager, task.optimizer)
        while True:
            optimizer.zero_grad()
            task.backward(model)
            ones = torch.ones(KNOWN_NUMBERS, device=device)
            manager.allreduce(ones).wait()
            is_right = bool((ones - 1).abs().max() < 1e-5)
            if result := optimizer.step():
                task.report(result.step, result.participants, is_right)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way", choices=["ddp", "everstep", "checked"])
    parser.add_argument("--model", choices=MODELS, default="gpt")
    parser.add_argument("--size", choices=SIZES, default="full")
    parser.add_argument("--checkpoint", type=Path)
    parser.add_argument("--shares-gpu", action="store_true")
    devices.add_option(parser)
    options = parser.parse_args()
    number = int(os.environ["RANK" if options.way == "ddp" else "REPLICA_GROUP_ID"])
    backend = "nccl" if options.device == "cuda" else "gloo"
    if options.shares_gpu:
        devices.backend(options.device)
    if options.device == "cuda":
        torch.cuda.set_device(number % torch.cuda.device_count())
    task = Task(options.model, options.size, options.device, number)
    if options.way == "ddp":
        train_with_ddp(task, backend, options.checkpoint)
    elif options.way == "everstep":
        train_with_everstep(task, backend)
    else:
        train_with_checks(task, backend, options.device)


if __name__ == "__main__":
    main()
