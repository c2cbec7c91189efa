"""The bandwidth with which an in-memory checkpoint leaves one GPU, beside torch's own copies.

python bench/memory/gpu_copy.py [--mib 2048] [--tensors 256]
"""

import argparse
import json
import statistics
import sys
import time

import torch

from everstep.memory.nodes.buffers import Buffer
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


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--mib", type=int, default=2048, help="the size of the state")
    parser.add_argument("--tensors", type=int, default=256)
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
    if not all(map(torch.equal, read_state([own.data], {}, ())["tensors"], tensors, strict=True)):
        sys.exit("the copy differs from the tensors")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
