"""What works on this machine's GPUs: a table, and gpu-report.json. `make gpu` runs it.

    python3 bench/gpu.py [--device cpu] [--only NAME ...] [--report gpu-report.json] [--list]

Needs a torch with CUDA, and nothing from a network: packages that are missing come from wheels/,
which `make gpu-wheels` fills on another machine. One GPU is enough for several groups (see
devices.py). gpu_checks.py lists the checks. Each has a time limit of its own, and the whole run has
one of 15 minutes. The report is written after each check.
`--device cpu` runs the same checks without a GPU. The exit code is 1 if a check failed.
"""

import argparse
import collections
import contextlib
import dataclasses
import importlib.metadata
import importlib.util
import json
import math
import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gpu_checks import CHECKS, HARDWARE, Check

ROOT = Path(__file__).resolve().parents[1]
WHEELS = ROOT / "wheels"
PYTHONS = ("3.14", "3.15")
TAIL_LINES = 40
CLEAN_UP_S = 10.0
TOTAL_S = 15 * 60.0
# With --slow every time limit is so many times as long.
SLOW_FACTOR = 10
POLL_S = 0.1
CPUS_PER_CHECK = 1.25
GPU_GIB_PER_CHECK = 4
IS_EMULATED = "FAKEGPU_LIBRARY" in os.environ
RIVALS = {"ddp": "DDP, restarted", "torchrun": "torchrun"}
FAILURES = ("fails", "too slow", "no time left")


def fetch_wheels() -> None:
    """Fill wheels/ with what Everstep needs beside torch, and with pytest, for each Python that it supports."""
    needed = importlib.metadata.requires("everstep") or []
    wanted = [line for line in needed if "extra ==" not in line and not line.startswith("torch")]
    WHEELS.mkdir(exist_ok=True)
    listed = WHEELS / "requirements.txt"
    listed.write_text("\n".join([*wanted, "pytest"]) + "\n")
    pip = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--quiet",
        "--disable-pip-version-check",
        "--only-binary=:all:",
    ]
    for python in PYTHONS:
        subprocess.run(
            [*pip, "--python-version", python, "-d", str(WHEELS), "-r", str(listed)], check=True
        )
    size = sum(wheel.stat().st_size for wheel in WHEELS.iterdir()) / 2**20
    print(
        f"{WHEELS} is ready ({size:.0f} MiB): copy the checkout with it to the machine with the GPU"
    )


def install_missing(folder: Path) -> None:
    """Put what Everstep needs and this interpreter lacks into `folder`, from wheels/ alone."""
    wanted = WHEELS / "requirements.txt"
    if not wanted.exists():
        return
    pip = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--no-index",
        "--find-links",
        str(WHEELS),
    ]
    plan = subprocess.run(
        [*pip, "--dry-run", "--report", "-", "-r", str(wanted)], capture_output=True, text=True
    )
    if plan.returncode:
        sys.exit(f"error: a package is missing here and has no wheel in wheels/:\n{plan.stderr}")
    parts = [part["metadata"] for part in json.loads(plan.stdout)["install"]]
    names = [f"{part['name']}=={part['version']}" for part in parts]
    if names:
        print("from wheels/:", ", ".join(names), flush=True)
        subprocess.run([*pip, "--no-deps", "--target", str(folder), *names], check=True)


def why_skipped(check: Check, hardware: str, left_s: float) -> str:
    if HARDWARE.index(hardware) < HARDWARE.index(check.runs_on):
        return "needs a GPU" if hardware == "cpu" else "needs a real GPU"
    if check.package and importlib.util.find_spec(check.package) is None:
        return f"needs {check.package}"
    return "" if left_s > 0 else "no time left"


def row_of(check: Check, result: str) -> dict[str, Any]:
    return {"name": check.name, "claim": check.claim, "result": result, "seconds": 0.0, "found": ""}


class Run:
    """One check's command, while it runs."""

    def __init__(self, check: Check, device: str, environment: dict[str, str], left_s: float):
        self.check = check
        self._began_at = time.monotonic()
        self._deadline = self._began_at + min(check.limit_s, left_s)
        self._output = tempfile.TemporaryFile("w+", errors="replace")  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, *check.command, *(("--device", device) if check.takes_device else ())],
            cwd=ROOT,
            env=environment | check.variables,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def is_over(self) -> bool:
        return self._process.poll() is not None or time.monotonic() > self._deadline

    def end(self) -> dict[str, Any]:
        """End all of the command's processes, and return its row of the report."""
        code = self._process.poll()
        if code is None:
            # The command then removes its files and semaphores.
            self._process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(CLEAN_UP_S)
        end_session(self._process)
        with self._output:
            self._output.seek(0)
            lines = self._output.read().splitlines()
        # A job whose weights have become NaN still exits with 0.
        if code == 0 and any("the job has diverged" in line for line in lines):
            code = 1
        row = row_of(self.check, "works" if code == 0 else "too slow" if code is None else "fails")
        row["seconds"] = round(time.monotonic() - self._began_at, 1)
        row["found"] = next((line for line in reversed(lines) if line.strip()), "")
        with contextlib.suppress(ValueError):
            row["found"] = json.loads(row["found"])
        if code != 0:
            row["output"] = lines[-TAIL_LINES:]
        return row


def run_all(
    checks: list[Check], hardware: str, environment: dict[str, str], at_once: int, total_s: float
) -> Iterator[dict[str, Any]]:
    """Start the checks in their order, and yield the row of each as soon as it has ended."""
    device = "cpu" if hardware == "cpu" else "cuda"
    ends_at = time.monotonic() + total_s
    waiting = collections.deque(checks)
    running: list[Run] = []
    try:
        while waiting or running:
            for run in [it for it in running if it.is_over()]:
                running.remove(run)
                yield run.end()
            together = [it.check for it in running] + list(waiting)[:1]
            may_share = len(together) <= at_once and not any(it.runs_alone for it in together)
            if not waiting or (running and not may_share):
                time.sleep(POLL_S)
                continue
            check = waiting.popleft()
            left_s = ends_at - time.monotonic()
            if why := why_skipped(check, hardware, left_s):
                yield row_of(check, why)
            else:
                running.append(Run(check, device, environment, left_s))
    finally:
        for run in running:
            run.end()


def for_slow_machine(check: Check) -> Check:
    command = (*check.command, *check.smaller)
    return dataclasses.replace(check, command=command, limit_s=SLOW_FACTOR * check.limit_s)


def show(row: dict[str, Any]) -> None:
    print(f"{row['name']:>18}  {row['result']:<18} {row['seconds']:>5} s  {row['claim']}")
    found = row["found"]
    rival = next((it for it in RIVALS if isinstance(found, dict) and it in found), None)
    if rival and isinstance(found.get("everstep"), dict):
        print(f"{'':>18}  {'':<40}{RIVALS[rival]:>16}{'Everstep':>12}")
        for figure, of_rival in found[rival].items():
            print(f"{'':>18}  {figure:<40}{of_rival:>16}{found['everstep'][figure]:>12}")
    elif found:
        print(f"{'':>18}  {str(found)[:300]}")
    sys.stdout.flush()


def output_of(*command: str) -> list[str]:
    """Return the lines that a program prints, or one that says why it did not run."""
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=20)
    except (OSError, subprocess.TimeoutExpired) as error:
        return [str(error)]
    return (done.stdout or done.stderr).splitlines()


def end_session(process: subprocess.Popen[Any]) -> None:
    """Kill what the command left, its groups in sessions of their own included."""
    theirs = {process.pid}
    for _ in range(3):  # children of children
        for entry in Path("/proc").glob("[0-9]*/stat"):
            try:
                fields = entry.read_text().rpartition(")")[2].split()
            except OSError:
                continue
            if int(fields[1]) in theirs or int(fields[3]) in theirs:
                theirs.add(int(entry.parent.name))
    for pid in theirs:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    process.wait()


def machine(device: str) -> dict[str, Any]:
    import torch

    found: dict[str, Any] = {
        "python": platform.python_version(),
        "torch": torch.__version__,
        "device": device,
    }
    if device == "cuda":
        count = torch.cuda.device_count()
        if not count:
            sys.exit("error: torch sees no GPU here: check nvidia-smi, or use --device cpu")
        found["gpu"] = f"{count} x {torch.cuda.get_device_name(0)}"
        found["gpu_gib"] = torch.cuda.get_device_properties(0).total_memory >> 30
        found["cuda"], found["nccl"] = (
            torch.version.cuda,
            ".".join(map(str, torch.cuda.nccl.version())),
        )  # type: ignore[no-untyped-call]
    return found


def checks_at_once(found: dict[str, Any]) -> int:
    """Return how many checks the machine has room for. Each runs up to two jobs."""
    by_memory = found.get("gpu_gib", math.inf) / GPU_GIB_PER_CHECK
    return max(1, int(min(os.process_cpu_count() / CPUS_PER_CHECK, by_memory)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    suites = list(dict.fromkeys(check.suite for check in CHECKS))
    names = [*suites, *(check.name for check in CHECKS)]
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cuda")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=names,
        default=suites,
        metavar="NAME",
        help=f"some checks, or suites of them: {', '.join(suites)}",
    )
    parser.add_argument("--at-once", type=int, help="how many checks may run side by side")
    parser.add_argument("--report", type=Path, default=Path("gpu-report.json"))
    parser.add_argument(
        "--slow", action="store_true", help="small models and long time limits, for emulated GPUs"
    )
    parser.add_argument("--list", action="store_true", help="print the checks and end")
    parser.add_argument(
        "--fetch-wheels", action="store_true", help="fill wheels/ from the network, and end"
    )
    options = parser.parse_args()
    if options.fetch_wheels:
        fetch_wheels()
        return
    if options.list:
        for check in CHECKS:
            print(f"{check.name:>18}  {check.claim}")
        return
    with tempfile.TemporaryDirectory(prefix="everstep-gpu-") as folder:
        install_missing(Path(folder))
        paths = [str(ROOT / "src"), str(ROOT), folder]
        paths += os.environ.get("PYTHONPATH", "").split(os.pathsep)
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "TORCH_CPP_LOG_LEVEL": "ERROR",
        }
        report: dict[str, Any] = {"machine": machine(options.device), "checks": []}
        print(" ".join(f"{key} {value}" for key, value in report["machine"].items()), flush=True)
        report["commit"] = output_of("git", "describe", "--always", "--dirty")
        if options.device == "cuda":
            report["driver"] = output_of(
                "nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"
            )[:1]
            report["topology"] = output_of("nvidia-smi", "topo", "-m")
        checks = [it for it in CHECKS if it.name in options.only or it.suite in options.only]
        checks = list(map(for_slow_machine, checks)) if options.slow else checks
        hardware = "cpu" if options.device == "cpu" else "emulated" if IS_EMULATED else "real"
        at_once = options.at_once or checks_at_once(report["machine"])
        total_s = TOTAL_S * (SLOW_FACTOR if options.slow else 1)
        for row in run_all(checks, hardware, environment, at_once, total_s):
            report["checks"].append(row)
            show(row)
            # The machine may go away at any time.
            options.report.write_text(json.dumps(report, indent=1) + "\n")
    print(f"All of this is in {options.report}.")
    sys.exit(any(row["result"] in FAILURES for row in report["checks"]))


if __name__ == "__main__":
    main()
