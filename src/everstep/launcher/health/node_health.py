"""Quick checks of a machine: its clock, its disk, its shared memory and its GPUs.

`everstep doctor` shows the findings to people. The agent of `everstep run` acts on them, in
exclusion.py.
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
from everstep.link.api.http_requests import connect, request
from everstep.link.websocket.dial import LinkTarget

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
# (exclusion.py).
CLOCK_SKEW_FATAL_S = 60.0
CLOCK_REQUEST_TIMEOUT_S = 10.0

# Without persistence mode nvidia-smi must start the driver first.
NVIDIA_SMI_TIMEOUT_S = 60.0
GPU_FIELDS = (
    "index,name,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_slowdown,pstate"
)
# After its firmware has crashed, a GPU has this in place of some values. nvidia-smi still succeeds.
REQUIRES_RESET = "[GPU requires reset]"
# Only newer drivers know this field. With these two values the GPU can do no more work.
RECOVERY_FIELDS = "index,gpu_recovery_action"
FATAL_RECOVERY_ACTIONS = ("Reset", "Reboot")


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
    try:
        answer = _ask_nvidia_smi(GPU_FIELDS, devices)
        recovery = _ask_nvidia_smi(RECOVERY_FIELDS, devices)
    except OSError:
        # This machine has no nvidia-smi.
        return
    except subprocess.TimeoutExpired:
        remedy = "reset the driver, or restart this machine"
        yield Finding("GPUs", "nvidia-smi is not responding", remedy, is_fatal=True)
        return
    if answer.returncode:
        lines = (answer.stdout + answer.stderr).strip().splitlines()
        why = lines[-1] if lines else ""
        remedy = "restart this machine, or its driver"
        yield Finding("GPUs", f"nvidia-smi fails: {why}", remedy, is_fatal=True)
        return
    # A driver that does not know the field fails that query, and prints no row.
    actions = {row[0]: row[1] for row in _rows_of(recovery.stdout, RECOVERY_FIELDS)}
    for row in _rows_of(answer.stdout, GPU_FIELDS):
        yield _one_gpu(row, recovery_action=actions.get(row[0], ""))


def _ask_nvidia_smi(fields: str, devices: Sequence[str]) -> subprocess.CompletedProcess[str]:
    query = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
    # An id that begins with "MIG" names a part of a GPU. With such ids, all GPUs are checked.
    if devices and not devices[0].startswith("MIG"):
        query.append(f"--id={','.join(devices)}")
    return subprocess.run(
        query, capture_output=True, text=True, timeout=NVIDIA_SMI_TIMEOUT_S, check=False
    )


def _rows_of(output: str, fields: str) -> list[list[str]]:
    """Return each GPU's values. A line with another number of fields is a warning of the driver."""
    lines = (line for line in output.splitlines() if line.count(",") == fields.count(","))
    return [[cell.strip() for cell in line.split(",")] for line in lines]


def _one_gpu(row: list[str], recovery_action: str) -> Finding:
    """Return the finding for one GPU's values of the GPU_FIELDS."""
    index, name, errors, slowdown, _ = row
    if REQUIRES_RESET in row or recovery_action in FATAL_RECOVERY_ACTIONS:
        # This is not an old error that an agent could tolerate, so the subject is not ONE_GPU.
        remedy = f"restart this machine, or run `nvidia-smi --gpu-reset --id={index}`"
        return Finding(f"GPU {index}", f"{name} requires a reset", remedy, is_fatal=True)
    # A GPU without error-correcting memory reports "[N/A]" in place of a count.
    is_broken = errors.isdigit() and int(errors) > 0
    detail = name
    remedy = ""
    if is_broken:
        detail = f"{name}, {errors} uncorrected memory errors"
        remedy = "keep this machine out of jobs, and have the GPU checked"
    elif slowdown == "Active":
        remedy = "the GPU is throttled: check its cooling and power"
    return Finding(f"GPU {index}", detail, remedy, is_fatal=is_broken, subject=Subject.ONE_GPU)
