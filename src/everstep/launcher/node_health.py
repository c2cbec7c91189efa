"""Quick checks of a machine: its clock, its disk, its shared memory and its GPUs.

`everstep doctor` shows the findings to people. The agent of `everstep run` acts on them, in
health_verdict.py.
"""

import contextlib
import dataclasses
import email.utils
import enum
import errno
import http.client
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence

from everstep.errors import ConfigError, LighthouseRefused
from everstep.link.dial import LinkTarget
from everstep.link.http_requests import connect, request

# With less free space than this, the finding recommends a remedy.
SHARED_MEMORY_MIB_MIN = 1024
DISK_MIB_MIN = 1024
MIB = 1 << 20
PROBE_BYTES = 4096
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
DISK_BROKEN_ERRNOS = (errno.EIO, errno.EROFS)

# If this machine's clock and the lighthouse's differ by more, the finding recommends a remedy. The
# limit includes one second for rounding: the lighthouse's HTTP Date header has only whole seconds.
CLOCK_SKEW_TOLERATED_S = 3.0
# A skew above the following limit is fatal, since it also affects certificate checks and file
# timestamps. `everstep doctor` then fails, but an agent does not exclude its node for a wrong clock
# (health_verdict.py).
CLOCK_SKEW_FATAL_S = 60.0
CLOCK_REQUEST_TIMEOUT_S = 10.0

# Without persistence mode nvidia-smi must start the driver first.
NVIDIA_SMI_TIMEOUT_S = 60.0
GPU_FIELDS = "index,name,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_slowdown"


class Subject(enum.Enum):
    """What a finding is about. A fatal finding does not always count against the machine.

    - CLOCK: an agent tolerates a wrong clock.
    - ONE_GPU: an agent tolerates the errors that a GPU had before the agent began.
    - LIGHTHOUSE: `everstep doctor --node` ignores these findings.
    """

    CLOCK = enum.auto()
    LIGHTHOUSE = enum.auto()
    ONE_GPU = enum.auto()
    OTHER = enum.auto()


@dataclasses.dataclass(frozen=True)
class Finding:
    """The result of one check. People read it as "`what`: `detail`"."""

    what: str
    detail: str
    # What the operator should do. It is empty if all is well.
    remedy: str = ""
    # True if a job would not run on this machine, or not for long.
    is_fatal: bool = False
    subject: Subject = Subject.OTHER


def quick_checks(devices: Sequence[str], target: LinkTarget) -> Iterator[Finding]:
    """Run the agent's quick checks. `devices` are its workers' GPUs, `target` its lighthouse."""
    if (found := clock(target)) is not None:
        yield found
    yield disk()
    yield shared_memory()
    if devices:
        yield from gpus(devices)


def shared_memory() -> Finding:
    """Check /dev/shm. Only a full one is fatal, since it breaks DataLoaders and NCCL."""
    free_mib, error = _probe_free_space("/dev/shm")
    remedy = ""
    if free_mib < SHARED_MEMORY_MIB_MIN:
        remedy = (
            "DataLoader's workers need more: `docker run --shm-size=8g`, or a memory volume on "
            "/dev/shm in Kubernetes"
        )
    return Finding(
        "shared memory", f"{free_mib} MiB free", remedy, is_fatal=error in DISK_FULL_ERRNOS
    )


def disk() -> Finding:
    """Check the folder for temporary files. A broken disk is fatal, and a full one is not."""
    try:
        folder = tempfile.gettempdir()
    except OSError as no_folder:
        # Python has found no folder at all that can be written. The error does not say whether the
        # disks are broken or full, so this is fatal in both cases.
        detail = str(no_folder.strerror)
        return Finding("disk", detail, "free space there, or set TMPDIR", is_fatal=True)
    free_mib, error = _probe_free_space(folder)
    if error:
        detail = f"{folder} cannot be written: {os.strerror(error)}"
        return Finding(
            "disk", detail, "free space there, or set TMPDIR", is_fatal=error in DISK_BROKEN_ERRNOS
        )
    remedy = "free space there" if free_mib < DISK_MIB_MIN else ""
    return Finding("disk", f"{free_mib} MiB free in {folder}", remedy)


def _probe_free_space(folder: str) -> tuple[int, int]:
    """Try to write into the folder. Return its free MiB, and the errno, which is 0 on success."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes(PROBE_BYTES))
            file.flush()
        return shutil.disk_usage(folder).free // MIB, 0
    except OSError as error:
        return 0, error.errno or errno.EIO


def clock(target: LinkTarget) -> Finding | None:
    """Compare this machine's clock with the lighthouse's. Return None if the request fails."""
    try:
        with contextlib.closing(
            connect(target, target.urls[0], CLOCK_REQUEST_TIMEOUT_S)
        ) as connection:
            date = request(connection, target, "GET", "/healthz", scope="read").headers["Date"]
        skew_s = abs(time.time() - email.utils.parsedate_to_datetime(date).timestamp())
    except (
        OSError,
        http.client.HTTPException,
        LighthouseRefused,
        ConfigError,
        TypeError,
        ValueError,
    ):
        return None
    remedy = ""
    if skew_s > CLOCK_SKEW_TOLERATED_S:
        remedy = (
            "synchronize both clocks (chrony, ntp): otherwise the times in the logs of "
            "different machines will not match"
        )
    detail = f"{skew_s:.0f} s from the lighthouse's"
    return Finding(
        "clock", detail, remedy, is_fatal=skew_s > CLOCK_SKEW_FATAL_S, subject=Subject.CLOCK
    )


def gpus(devices: Sequence[str] = ()) -> Iterator[Finding]:
    """Check GPUs with nvidia-smi. `devices` are as in CUDA_VISIBLE_DEVICES, and () means all."""
    query = ["nvidia-smi", f"--query-gpu={GPU_FIELDS}", "--format=csv,noheader"]
    # An id that begins with "MIG" names a part of a GPU. With such ids, all GPUs are checked.
    if devices and not devices[0].startswith("MIG"):
        query.append(f"--id={','.join(devices)}")
    try:
        answer = subprocess.run(
            query, capture_output=True, text=True, timeout=NVIDIA_SMI_TIMEOUT_S, check=False
        )
    except OSError:
        # This machine has no nvidia-smi.
        return
    except subprocess.TimeoutExpired:
        remedy = "reset the driver, or restart this machine"
        yield Finding("GPUs", "nvidia-smi does not answer", remedy, is_fatal=True)
        return
    if answer.returncode:
        lines = (answer.stdout + answer.stderr).strip().splitlines()
        why = lines[-1] if lines else ""
        remedy = "restart this machine, or its driver"
        yield Finding("GPUs", f"nvidia-smi fails: {why}", remedy, is_fatal=True)
        return
    for row in answer.stdout.splitlines():
        # A line with a different number of fields is a warning from the driver.
        if row.count(",") == GPU_FIELDS.count(","):
            yield _one_gpu(row)


def _one_gpu(row: str) -> Finding:
    """Return the finding for one line of nvidia-smi, which has the GPU_FIELDS."""
    index, name, errors, slowdown = (cell.strip() for cell in row.split(","))
    # A GPU without error-correcting memory reports "[N/A]" in place of a count.
    is_broken = errors.isdigit() and int(errors) > 0
    detail = name
    remedy = ""
    if is_broken:
        detail = f"{name}, {errors} memory errors that were not corrected"
        remedy = "keep this machine out of jobs, and have the GPU checked"
    elif slowdown == "Active":
        remedy = "the GPU is throttled: check its cooling and power"
    return Finding(f"GPU {index}", detail, remedy, is_fatal=is_broken, subject=Subject.ONE_GPU)
