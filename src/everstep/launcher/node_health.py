"""Whether a machine may take part in a job: what can be told of it at once, and what its workers' failures say.

`everstep doctor` shows it to people. The agent of `everstep run` looks when it starts, and after each worker's failure.
"""

import contextlib
import dataclasses
import email.utils
import errno
import http.client
import logging
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from everstep.errors import ConfigError, LighthouseRefused
from everstep.link.dial import LinkTarget
from everstep.link.operate import connect, request
from everstep.settings.spelling import OFF

SHARED_MEMORY_MIB = 1024
DISK_MIB = 1024
FULL = (errno.ENOSPC, errno.EDQUOT)
CLOCK_S = 3.0  # one of them is the length of what is compared
CLOCK_BROKEN_S = 60.0  # certificates and files' times mislead, too
CLOCK_WAIT_S = 10.0
GPU_WAIT_S = 60.0  # without its persistence mode the driver starts first
GPU_FIELDS = "index,name,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_slowdown"
CHECK_S = 120.0  # for the command
HOUR_S = 3600.0
LOGGED_BYTES = 1 << 20  # of its output, the end, where it fails
OUTPUT_BYTES = 150  # of that, again the end: the lighthouse keeps 200 characters of a reason
PAUSE_S = 5.0  # before each look

log = logging.getLogger("everstep.launcher")


@dataclasses.dataclass(frozen=True)
class Finding:
    """`remedy` says what to do; "" if all is well. `is_fatal`: a job would not run, or not for long."""

    what: str
    said: str
    remedy: str = ""
    is_fatal: bool = False


class NodeHealth:
    """Of all groups of a node; any thread. Checks before this node joins, and after each failure of a worker here.

    `command` is for /bin/sh; "": none, OFF: no checks at all. 0 for `failures_max`: any number. `find` makes the quick
    checks: they hold up only the first join, and not where `is_alone`, since no other machine could take this one's
    place. What they find later `on_ill` hears, from a thread. Two things are only said, once: errors that GPUs had
    before this agent, since no job could begin on them; and a wrong clock, since it may be the lighthouse's.
    """

    def __init__(
        self,
        command: str,
        failures_max: int,
        environment: Mapping[str, str] | None = None,
        find: Callable[[], Iterable[Finding]] = tuple,
        on_ill: Callable[[str], None] = log.warning,
        *,
        is_alone: bool = False,
        pause_s: float = PAUSE_S,
    ) -> None:
        self._command = command
        self._environment = environment
        self._find = find
        self._on_ill = on_ill
        self._pause_s = pause_s
        self._is_alone = is_alone
        self._failures_max = failures_max
        self._failures: deque[float] = deque(maxlen=max(1, failures_max))
        self._last = ""
        self._lock = threading.Lock()
        self._must_check = command != OFF
        self._looks = threading.Lock()
        self._is_due = False  # a thread is about to look
        self._known: set[Finding] | None = None  # found by the first look, and only said
        self._verdict = ""

    def worker_failed(self, why: str) -> None:
        """On this node, and not for another's failure."""
        with self._lock:
            self._failures.append(time.monotonic())
            self._last = why
            self._must_check = self._command != OFF

    def verdict(self) -> str:
        """Why this node must not join; "" where it may."""
        with self._lock:
            if self._must_check and not self._verdict:
                self._must_check = False
                if self._known is None and not self._is_alone:
                    self._verdict = self._find_lasting()
                elif not self._is_due:
                    self._is_due = True
                    threading.Thread(target=self._look, name="everstep-health", daemon=True).start()
                if self._command and not self._verdict:
                    self._verdict = _run(self._command, self._environment)
            is_full = 0 < self._failures_max == len(self._failures)
            if is_full and not self._verdict and time.monotonic() - self._failures[0] < HOUR_S:
                self._verdict = (
                    f"{self._failures_max} failures within an hour, the last: {self._last}"
                )
            return self._verdict

    def _look(self) -> None:
        with self._looks:
            time.sleep(self._pause_s)
            self._is_due = False
            if ill := self._find_lasting():
                self._on_ill(ill)

    def _find_lasting(self) -> str:
        """What two looks find: what ended processes held may not be free at once."""
        if found := self._find_ill():
            time.sleep(self._pause_s)
            found &= self._find_ill()
        return f"health check: {'; '.join(sorted(found))}" if found else ""

    def _find_ill(self) -> set[str]:
        found = {one for one in self._find() if one.is_fatal}
        if self._known is None:
            self._known = {
                one for one in found if one.what == "clock" or one.what.startswith("GPU ")
            }
            for one in self._known:
                log.warning("%s: %s; %s", one.what, one.said, one.remedy)
        return {f"{one.what}: {one.said}" for one in found - self._known if one.what != "clock"}


def _run(command: str, environment: Mapping[str, str] | None) -> str:
    """What is wrong; "" after exit code 0."""
    with tempfile.TemporaryFile() as output:
        check = subprocess.Popen(
            command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            start_new_session=True,
        )
        try:
            how = f"exit code {check.wait(CHECK_S)}"
        except subprocess.TimeoutExpired:
            how = f"no end within {CHECK_S:g} s"
        with contextlib.suppress(ProcessLookupError):  # whatever it has left
            os.killpg(check.pid, signal.SIGKILL)
        if check.wait() == 0:
            return ""
        output.seek(max(0, output.seek(0, os.SEEK_END) - LOGGED_BYTES))
        written = output.read()
        if written:
            log.warning(
                "health check: %s; its output:\n%s", how, written.decode(errors="replace").rstrip()
            )
        said = " ".join(written[-OUTPUT_BYTES:].decode(errors="replace").split())
        return f"health check: {how}{f': {said}' if said else ''}"


def quick(devices: Sequence[str], target: LinkTarget) -> Iterator[Finding]:
    """What an agent looks at. `devices`: its workers'; `target`: its lighthouse."""
    if (found := clock(target)) is not None:
        yield found
    yield disk()
    yield shared_memory()
    if devices:
        yield from gpus(devices)


def shared_memory() -> Finding:
    """A small one is enough for many jobs. A full one ends DataLoader's workers, and NCCL."""
    free, error = _room("/dev/shm")
    remedy = "DataLoader's workers need more: `docker run --shm-size=8g`, or a memory volume on /dev/shm in Kubernetes"
    return Finding(
        "shared memory",
        f"{free} MiB free",
        remedy if free < SHARED_MEMORY_MIB else "",
        error in FULL,
    )


def disk() -> Finding:
    """That it is full is no fault of the machine."""
    try:
        folder = tempfile.gettempdir()
    except OSError as none:
        return Finding("disk", str(none.strerror), "free space there, or set TMPDIR", is_fatal=True)
    free, error = _room(folder)
    if error:
        said = f"{folder} cannot be written: {os.strerror(error)}"
        return Finding(
            "disk", said, "free space there, or set TMPDIR", error in (errno.EIO, errno.EROFS)
        )
    return Finding(
        "disk", f"{free} MiB free in {folder}", "free space there" if free < DISK_MIB else ""
    )


def _room(folder: str) -> tuple[int, int]:
    """MiB free, and the errno of writing a little; 0: none."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes(1 << 12))
            file.flush()
        return shutil.disk_usage(folder).free >> 20, 0
    except OSError as error:
        return 0, error.errno or errno.EIO


def clock(target: LinkTarget) -> Finding | None:
    """None where the lighthouse does not say."""
    with contextlib.suppress(
        OSError, http.client.HTTPException, LighthouseRefused, ConfigError, TypeError, ValueError
    ):
        with contextlib.closing(connect(target, target.urls[0], CLOCK_WAIT_S)) as connection:
            said = request(connection, target, "GET", "/healthz", "read").headers["Date"]
        apart = abs(time.time() - email.utils.parsedate_to_datetime(said).timestamp())
        remedy = "synchronize both clocks (chrony, ntp): logs of different machines will not fit together"
        said = f"{apart:.0f} s from the lighthouse's"
        return Finding(
            "clock", said, remedy if apart > CLOCK_S else "", is_fatal=apart > CLOCK_BROKEN_S
        )
    return None


def gpus(devices: Sequence[str] = ()) -> Iterator[Finding]:
    """Of these, as CUDA_VISIBLE_DEVICES has them; (): of all."""
    query = ["nvidia-smi", f"--query-gpu={GPU_FIELDS}", "--format=csv,noheader"]
    if devices and not devices[0].startswith("MIG"):
        query.append(f"--id={','.join(devices)}")
    try:
        said = subprocess.run(
            query, capture_output=True, text=True, timeout=GPU_WAIT_S, check=False
        )
    except OSError:  # there is none
        return
    except subprocess.TimeoutExpired:
        yield Finding(
            "GPUs",
            "nvidia-smi does not answer",
            "reset the driver, or restart this machine",
            is_fatal=True,
        )
        return
    if said.returncode:
        why = " ".join((said.stdout + said.stderr).strip().splitlines()[-1:])
        yield Finding(
            "GPUs", f"nvidia-smi fails: {why}", "restart this machine, or its driver", is_fatal=True
        )
        return
    for row in said.stdout.splitlines():
        if row.count(",") != GPU_FIELDS.count(","):
            continue  # a warning of the driver's
        index, name, errors, slowdown = (cell.strip() for cell in row.split(","))
        is_broken, is_slow = errors.isdigit() and int(errors) > 0, slowdown == "Active"
        remedy = "keep this machine out of jobs, and have the GPU checked" if is_broken else ""
        remedy = remedy or ("it is slowed down: look at its cooling and power" if is_slow else "")
        faults = f", {errors} memory errors that were not corrected" if is_broken else ""
        yield Finding(f"GPU {index}", f"{name}{faults}", remedy, is_fatal=is_broken)
