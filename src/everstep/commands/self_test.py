"""Tests an allreduce over all GPUs of this machine, or over two CPU processes if it has none.

`everstep doctor` runs it as `python -m everstep.commands.self_test`. It uses torch alone, so
what fails here fails in every job.
"""

import sys
import tempfile
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import spawn

from everstep.settings.torch_version import check_torch

TIMEOUT = timedelta(seconds=30)


def reduce(rank: int, size: int, file: str, backend: str) -> None:
    device = torch.device("cuda", rank) if backend == "nccl" else torch.device("cpu")
    dist.init_process_group(backend, f"file://{file}", TIMEOUT, size, rank)
    tensor = torch.full((1 << 20,), float(rank), device=device)
    dist.all_reduce(tensor)
    found = sorted(set(tensor.tolist()))
    dist.destroy_process_group()
    # Every element must be the sum of the ranks, 0 + 1 + ... + (size - 1).
    if found != [size * (size - 1) / 2]:
        raise RuntimeError(f"the sum over {size} processes is wrong: {found[:5]}")


def main() -> None:
    check_torch(torch)
    gpus = torch.cuda.device_count() if dist.is_nccl_available() else 0
    backend = "nccl" if gpus else "gloo"
    size = gpus or 2
    with tempfile.TemporaryDirectory(prefix="everstep-") as folder:
        arguments = (size, f"{folder}/store", backend)
        spawn(reduce, arguments, nprocs=size)  # type: ignore[no-untyped-call]
    sys.stdout.write(f"torch {torch.__version__}: {size} processes reduce over {backend}\n")


if __name__ == "__main__":
    main()
