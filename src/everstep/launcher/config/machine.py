"""Finds out what this machine has: its devices, CPUs, names and addresses. It imports no torch."""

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

from everstep.net.interfaces import has_local_address
from everstep.settings.hosts import is_loopback

# The timeout of the subprocess that imports torch and asks it for the CPUs near each GPU.
IMPORT_TIMEOUT_S = 600.0

log = logging.getLogger("everstep.launcher")


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The facts about a machine on which the settings of `everstep run` depend."""

    environ: Mapping[str, str] = field(repr=False)
    hostname: str
    pid: int
    python: str
    cpus: int
    # What the installed torch was built for: "cuda", "hip" or "cpu".
    accelerator: str
    # The GPUs that a process on this machine sees, named as in CUDA_VISIBLE_DEVICES. This is empty
    # unless torch was built for CUDA, so it never lists AMD's GPUs ("hip").
    devices: tuple[str, ...]
    # Returns whether a host name or an address is one of this machine's.
    is_here: Callable[[str], bool]


def this_machine(environ: Mapping[str, str]) -> Machine:
    """Describe this machine from /proc, /dev and the installed torch's version, without DNS."""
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
    """Return the devices that a process here sees, named as in CUDA_VISIBLE_DEVICES."""
    # A container has all of the machine's devices in /proc, but only its own in /dev.
    present = list((root / "dev").glob("nvidia[0-9]*"))
    if not present:
        # While the driver is inactive, the devices appear only in /proc.
        present = list((root / "proc/driver/nvidia/gpus").glob("*:*"))
    if not present:
        return ()
    all_devices = ",".join(str(index) for index in range(len(present)))
    visible = environ.get("CUDA_VISIBLE_DEVICES", all_devices)
    entries = [entry.strip() for entry in visible.split(",")]
    # Setting the variable to "" or "-1" is the usual way to hide all GPUs.
    return tuple(entry for entry in entries if entry not in ("", "-1"))


def torch_accelerator() -> str:
    """Return what the installed torch was built for: "cuda", "hip" or "cpu".

    This reads its version, such as "2.16.0+cpu", since importing torch would take seconds.
    """
    try:
        built_for = importlib.metadata.version("torch").partition("+")[2]
    except importlib.metadata.PackageNotFoundError:
        # The workers may run in another interpreter, which does have torch. Assume the usual build.
        return "cuda"
    if built_for == "cpu":
        return "cpu"
    # A version without a "+" is that of PyPI's build, which is taken to be for CUDA.
    return "hip" if built_for.startswith("rocm") else "cuda"


def cpus_near_gpus(mode: str, environ: Mapping[str, str]) -> tuple[frozenset[int], ...]:
    """Return, for each GPU, the CPUs that torchrun would bind its worker to.

    `mode` is a value of torchrun's `--numa-binding`. A subprocess asks torch. If that fails, this
    logs a warning and returns an empty tuple.
    """
    code = f"from everstep.torch_private.numa import cpus_near_gpus as near; print(near({mode!r}))"
    command = [sys.executable, "-c", code]
    why = "torch sees no GPU here"
    try:
        result = subprocess.run(
            command,
            env=dict(environ),
            capture_output=True,
            text=True,
            timeout=IMPORT_TIMEOUT_S,
            check=True,
        )
        # Libraries may print lines of their own while they are imported.
        answer = result.stdout.splitlines()[-1]
        if found := tuple(map(frozenset, json.loads(answer))):
            return found
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        why = str(error.stderr or error).strip().splitlines()[-1]
    log.warning("workers are not bound to NUMA nodes: %s", why)
    return ()


def is_this_host(host: str) -> bool:
    """Return whether a host name or an address is one of this machine's.

    This asks the name server, but sends nothing to the host.
    """
    if is_loopback(host) or host in (socket.gethostname(), socket.getfqdn()):
        return True
    try:
        return has_local_address(host)
    except OSError, UnicodeError:
        return False
