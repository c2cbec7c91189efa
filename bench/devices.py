"""`--device` of the benchmarks; and several processes on one GPU, which NCCL refuses on one host.

    python bench/devices.py SCRIPT [ARGUMENTS]      runs a script so that it shares the machine's GPUs

NCCL tells hosts apart by NCCL_HOSTID, so each process says that it is a host of its own, and they talk over loopback:
NCCL's timings mean little then, everything else is real. From NCCL 2.30 on, NCCL_MULTI_RANK_GPU_ENABLE does the same.
"""

import argparse
import os
import runpy
import sys

_FOR_NCCL = {
    "NCCL_MULTI_RANK_GPU_ENABLE": "1",
    "NCCL_NET": "Socket",
    "NCCL_SOCKET_IFNAME": "lo",
}


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--device", choices=["cpu", "cuda"], default="cpu", help="what the groups train on"
    )


def backend(device: str) -> str:
    """torch's name of the backend for it. Call it before the process's first CUDA or NCCL call."""
    if device == "cpu":
        return "gloo"
    for name, value in {**_FOR_NCCL, "NCCL_HOSTID": f"process-{os.getpid()}"}.items():
        os.environ.setdefault(name, value)
    return "nccl"


def take_own(device: str, rank: int) -> None:
    """Make this rank's GPU the current one. From torch 2.16 on, its NCCL group expects that one."""
    import torch

    if device == "cuda":
        backend(device)
        torch.cuda.set_device(rank % torch.cuda.device_count())


if __name__ == "__main__":
    backend("cuda")
    sys.argv = sys.argv[1:]
    runpy.run_path(sys.argv[0], run_name="__main__")
