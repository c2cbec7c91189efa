"""The bandwidth with which an in-memory checkpoint leaves one GPU and returns, beside plain copies.

    python bench/memory/gpu_copy.py [--mib 8192] [--tensors 512]

A load includes mapping, pinning and unpinning its file. What it is compared with pins a new mapping
in one call, copies it in one call, and does not unpin. The last line is JSON.
"""

import argparse
import json
import mmap
import statistics
import sys
import time

import torch

from everstep.memory.nodes import pages
from everstep.memory.nodes.buffers import Buffer, HeldFile
from everstep.memory.nodes.upload import Upload
from everstep.memory.state_files import StateView, read_state

REPEATS = 5


def seconds_of(copy):
    torch.cuda.synchronize()
    began_at = time.perf_counter()
    copy()
    torch.cuda.synchronize()
    return time.perf_counter() - began_at


def torchs_copy(tensors, *, is_pinned):
    targets = [torch.zeros(it.shape, pin_memory=is_pinned) for it in tensors]

    def copy():
        for target, tensor in zip(targets, tensors, strict=True):
            target.copy_(tensor, non_blocking=is_pinned)

    return copy


def seconds_to_pin_and_copy(file):
    target = torch.empty(file.contents.size, dtype=torch.uint8, device="cuda")
    mapping = file.map(mmap.MAP_SHARED)

    def copy():
        torch.cuda.cudart().cudaHostRegister(pages.address_of(mapping), len(mapping), 0)
        target.copy_(torch.frombuffer(mapping, dtype=torch.uint8), non_blocking=True)

    seconds = seconds_of(copy)
    torch.cuda.cudart().cudaHostUnregister(pages.address_of(mapping))
    return seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mib", type=int, default=8192, help="the size of the state")
    parser.add_argument("--tensors", type=int, default=512)
    args = parser.parse_args()
    elements = (args.mib << 18) // args.tensors
    tensors = [torch.rand(elements, device="cuda") for _ in range(args.tensors)]
    live = StateView({"tensors": tensors}, b"", set())
    own, slice_ = Buffer(), Buffer()
    own.resize(live.sizes.own(()))

    def save():
        live.copy(own, slice_, 0, 1)

    def bandwidth(copy):
        seconds = statistics.median(seconds_of(copy) for _ in range(REPEATS))
        return round(args.mib / 1024 / seconds, 2)

    figures = {
        "first save with pinning, s": round(seconds_of(save), 3),
        "is pinned": torch.frombuffer(own.data, dtype=torch.uint8).is_pinned(),
        "save, GiB/s": bandwidth(save),
        "torch pinned, GiB/s": bandwidth(torchs_copy(tensors, is_pinned=True)),
        "torch pageable, GiB/s": bandwidth(torchs_copy(tensors, is_pinned=False)),
    }
    file = HeldFile(own.descriptor, own.contents())
    sums = [it.sum().item() for it in tensors]
    torch._foreach_zero_(tensors)

    def load(upload):
        read_state([file.map()], {"tensors": tensors}, (), upload=upload)

    figures["load, GiB/s"] = bandwidth(lambda: load(Upload(lambda _: file.map(mmap.MAP_SHARED))))
    if [it.sum().item() for it in tensors] != sums:
        sys.exit("the loaded tensors differ from the saved ones")
    plain_s = statistics.median(seconds_to_pin_and_copy(file) for _ in range(REPEATS))
    figures["pin and copy, GiB/s"] = round(args.mib / 1024 / plain_s, 2)
    figures["load without pinning, GiB/s"] = bandwidth(lambda: load(None))
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
