"""What this machine is, as far as settings depend on it: its devices, CPUs, names and addresses. No torch."""

import contextlib
import importlib.metadata
import json
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from everstep.settings.config import is_loopback

IMPORT_S = 600.0

log = logging.getLogger("everstep.launcher")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """`devices`: as CUDA_VISIBLE_DEVICES would list those that a process here sees. `is_here`: is that host this one?

    `accelerator`: what the installed torch was built for, "cuda", "hip" or "cpu".
    """

    environ: Mapping[str, str] = field(repr=False)
    hostname: str
    pid: int
    python: str
    cpus: int
    accelerator: str
    devices: tuple[str, ...]
    is_here: Callable[[str], bool]


def this_machine(environ: Mapping[str, str]) -> Machine:
    """Looks at /proc, /dev and the installed torch's version; asks no name server yet."""
    accelerator = torch_accelerator()
    return Machine(
        environ=environ,
        hostname=socket.gethostname(),
        pid=os.getpid(),
        python=sys.executable,
        cpus=len(os.sched_getaffinity(0)),
        accelerator=accelerator,
        devices=cuda_devices(environ) if accelerator == "cuda" else (),
        is_here=is_this_host,
    )


def cuda_devices(environ: Mapping[str, str], root: Path = Path("/")) -> tuple[str, ...]:
    """Those that a process here sees, as CUDA_VISIBLE_DEVICES would list them.

    A container has all devices in /proc but only its own in /dev; a machine whose driver sleeps has them only in /proc.
    """
    present = [*(root / "dev").glob("nvidia[0-9]*")] or [
        *(root / "proc/driver/nvidia/gpus").glob("*:*")
    ]
    visible = environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(len(present)))))
    return (
        tuple(entry.strip() for entry in visible.split(",") if entry.strip() not in ("", "-1"))
        if present
        else ()
    )


def torch_accelerator() -> str:
    """What the installed torch was built for, as its version says ("2.13.0+cpu"): importing it would take seconds."""
    try:
        built_for = importlib.metadata.version("torch").partition("+")[2]
    except importlib.metadata.PackageNotFoundError:  # workers may have another interpreter
        return "cuda"
    return "cpu" if built_for == "cpu" else "hip" if built_for.startswith("rocm") else "cuda"


def cpus_near_gpus(mode: str, environ: Mapping[str, str]) -> tuple[frozenset[int], ...]:
    """For each GPU those that torchrun binds its worker to. Where torch cannot say, none: it is logged."""
    code = f"from everstep.collectives.torch_private import cpus_near_gpus as near; print(near({mode!r}))"
    command, why = [sys.executable, "-c", code], "torch sees no GPU here"
    try:
        done = subprocess.run(
            command, env=dict(environ), capture_output=True, text=True, timeout=IMPORT_S, check=True
        )
        if found := tuple(map(frozenset, json.loads(done.stdout))):
            return found
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        why = str(error.stderr or error).strip().splitlines()[-1]
    log.warning("workers are not bound to NUMA nodes: %s", why)
    return ()


def is_this_host(host: str) -> bool:
    """Whether `host` (a name or an address) is one of this machine's. Asks the resolver; nothing is sent to the host.

    A packet to an address of one's own has it as its sender, too.
    """
    if is_loopback(host) or host in (socket.gethostname(), socket.getfqdn()):
        return True
    try:
        found = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return False
    for family, kind, _, _, address in found:
        with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
            probe.connect(address)
            if probe.getsockname()[0] == address[0]:
                return True
    return False
