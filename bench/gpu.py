"""What works on this machine's GPUs: a table, and gpu-report.json. `make gpu` runs it.

    python3 bench/gpu.py [--device cpu] [--only NAME ...] [--report gpu-report.json] [--list]

Needs a torch with CUDA, and nothing from a network: packages that are missing come from wheels/,
which `make gpu-wheels` fills on another machine. One GPU is enough for several groups (see
devices.py). Each check has a time limit of its own, and the whole run has one of 15 minutes.
`--device cpu` runs the same checks without a GPU. The exit code is 1 if a check failed.
"""

import argparse
import contextlib
import dataclasses
import importlib.metadata
import importlib.util
import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
WHEELS = ROOT / "wheels"
PYTHONS = ("3.14", "3.15")
TAIL_LINES = 40
CLEAN_UP_S = 10.0
TOTAL_S = 15 * 60.0
# With --slow every time limit is so many times as long.
SLOW_FACTOR = 10
FAILURES = ("fails", "too slow", "no time left")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Check:
    """One command; the last line that it prints says what was found, as JSON if it can."""

    name: str
    claim: str
    limit_s: float
    command: tuple[str, ...]
    takes_device: bool = True
    needs_gpu: bool = False
    package: str = ""  # without it the check is skipped
    # With --slow these arguments follow the command.
    smaller: tuple[str, ...] = ()
    variables: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def script(self) -> Path:
        return ROOT / next(part for part in self.command if part.endswith(".py"))


# In the order of what is wanted most, should the machine go away.
CHECKS = (
    Check(
        name="throughput",
        claim="tokens a second of torch's DDP and of a converted script, and through a kill and the rejoin",
        limit_s=420,
        command=("bench/replica_groups/throughput.py",),
        smaller=("--size", "small", "--seconds", "5"),
    ),
    Check(
        name="averages",
        claim="no kill and no cut connection during a reduction gives any group a wrong result",
        limit_s=180,
        command=("bench/replica_groups/averages.py",),
        smaller=("--kills", "2", "--cuts", "20", "--megabytes", "4"),
    ),
    *(
        Check(
            name=name,
            claim=f"images a second of torch's DDP and of a converted script, with {layer}",
            limit_s=90,
            command=(
                "bench/replica_groups/throughput.py",
                "--model",
                model,
                "--no-kill",
                "--seconds",
                "10",
            ),
            needs_gpu=layer == "SyncBatchNorm",
            smaller=("--size", "small", "--seconds", "3"),
        )
        for name, model, layer in (
            ("buffers", "batchnorm", "BatchNorm"),
            ("sync_bn", "sync-batchnorm", "SyncBatchNorm"),
        )
    ),
    Check(
        name="neighbours",
        claim="kill -9 of one group after another leaves the others on this machine alive and right",
        limit_s=240,
        command=("bench/replica_groups/throughput.py", "--kills", "6"),
        smaller=("--size", "small", "--kills", "2"),
        variables={"NCCL_NVLS_ENABLE": "0"},
    ),
    Check(
        name="memory",
        claim="DDP and FSDP2 resume from an in-memory checkpoint with the right loss; a save's pause",
        limit_s=240,
        command=("bench/memory/checkpoints.py", "--seconds", "0", "--json"),
        smaller=("--mib", "4"),
    ),
    Check(
        name="copy",
        claim="the bandwidth of a save's copy into pinned memory, beside torch's own copies",
        limit_s=60,
        command=("bench/memory/gpu_copy.py",),
        takes_device=False,
        needs_gpu=True,
        smaller=("--mib", "64"),
    ),
    Check(
        name="step",
        claim="two groups train; a group killed in a reduction, and in the vote, rejoins, and nobody loses a step",
        limit_s=120,
        command=(
            "bench/replica_groups/recovery.py",
            "--groups",
            "2",
            "--kills",
            "1",
            "--in",
            "reduction",
            "vote",
            "--json",
        ),
    ),
    Check(
        name="nccl",
        claim="a communicator is built, aborted in the middle of a reduction, and built again; memory stays flat",
        limit_s=60,
        command=(
            "-m",
            "pytest",
            "-q",
            "-m",
            "gpu",
            "-p",
            "no:cacheprovider",
            "tests/replica_groups/collectives/test_nccl.py",
        ),
        takes_device=False,
        needs_gpu=True,
    ),
    Check(
        name="hang",
        claim="a kernel that never ends is found, and the others continue",
        limit_s=60,
        command=("bench/replica_groups/failures.py", "--times", "1", "--only", "hang", "--json"),
    ),
    Check(
        name="capture",
        claim="the sampler of `everstep stragglers` times steps, and breaks no capture of a CUDA graph",
        limit_s=60,
        command=("bench/launcher/sampler_capture.py",),
        takes_device=False,
        needs_gpu=True,
        smaller=("--captures", "0"),
    ),
    Check(
        name="fsdp",
        claim="FSDP2 in each of two groups",
        limit_s=60,
        command=("bench/devices.py", "examples/fsdp.py", "30"),
        takes_device=False,
    ),
    Check(
        name="overhead",
        claim="a step's cost over torch's DDP",
        limit_s=60,
        command=(
            "bench/replica_groups/steady_state.py",
            "--sizes",
            "6",
            "120",
            "--blocks",
            "10",
            "--json",
        ),
        smaller=("--sizes", "0.1", "--blocks", "2"),
    ),
    Check(
        name="restart",
        claim="a function starts again in its process, many times, with flat memory",
        limit_s=60,
        command=("bench/launcher/inprocess.py", "--ranks", "2", "--times", "50", "--json"),
        smaller=("--times", "5"),
    ),
    *(
        Check(
            name=package,
            claim=f"{trainer} trains in each of two groups",
            limit_s=120,
            command=("bench/workers/trainer_worker.py", package),
            package=package,
            needs_gpu=package == "torchtitan",
        )
        for package, trainer in {
            "transformers": "Hugging Face's Trainer",
            "lightning": "Lightning",
            "torchtitan": "torchtitan",
        }.items()
    ),
    # This comes last, since a failure may leave the GPUs unusable. 2 is NCCL's own default.
    Check(
        name="nvls",
        claim="the same kills as in `neighbours`, with NVLink SHARP on where the machine has it",
        limit_s=240,
        command=("bench/replica_groups/throughput.py", "--kills", "6"),
        needs_gpu=True,
        smaller=("--size", "small", "--kills", "2"),
        variables={"NCCL_NVLS_ENABLE": "2"},
    ),
)
LAUNCHED = (
    "-m",
    "everstep.cli",
    "run",
    "--replica-groups",
    "2",
    "--nproc-per-node",
    "2",
    "--max-restarts",
    "0",
)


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


def run(check: Check, device: str, environment: dict[str, str], left_s: float) -> dict[str, Any]:
    row: dict[str, Any] = {
        "name": check.name,
        "claim": check.claim,
        "result": "missing",
        "seconds": 0.0,
        "found": "",
    }
    if not check.script.exists():
        return row
    if check.needs_gpu and device == "cpu":
        return row | {"result": "needs a GPU"}
    if check.package and importlib.util.find_spec(check.package) is None:
        return row | {"result": f"needs {check.package}"}
    if left_s <= 0:
        return row | {"result": "no time left"}
    command = [
        sys.executable,
        *(LAUNCHED if check.script.name == "devices.py" else ()),
        *check.command,
    ]
    command += ["--device", device] if check.takes_device else []
    began_at = time.monotonic()
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environment | check.variables,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            code: int | None = process.wait(min(check.limit_s, left_s))
        except subprocess.TimeoutExpired:
            code = None
            process.send_signal(signal.SIGINT)  # it removes its files and semaphores
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(CLEAN_UP_S)
        finally:
            end_session(process)
        output.seek(0)
        lines = output.read().splitlines()
    # A job whose weights have become NaN still exits with 0.
    if code == 0 and any("the job has diverged" in line for line in lines):
        code = 1
    row["seconds"] = round(time.monotonic() - began_at, 1)
    row["result"] = "works" if code == 0 else "too slow" if code is None else "fails"
    row["found"] = next((line for line in reversed(lines) if line.strip()), "")
    with contextlib.suppress(ValueError):
        row["found"] = json.loads(row["found"])
    if code != 0:
        row["output"] = lines[-TAIL_LINES:]
    return row


def for_slow_machine(check: Check) -> Check:
    command = (*check.command, *check.smaller)
    return dataclasses.replace(check, command=command, limit_s=SLOW_FACTOR * check.limit_s)


def show(row: dict[str, Any]) -> None:
    print(f"{row['name']:>12}  {row['result']:<18} {row['seconds']:>5} s  {row['claim']}")
    found = row["found"]
    if isinstance(found, dict) and found.keys() >= {"ddp", "everstep"} and "model" in found:
        print(f"{'':>12}  {'':<26}{'DDP, restarted':>16}{'Everstep':>12}")
        for figure, of_ddp in found["ddp"].items():
            print(f"{'':>12}  {figure:<26}{of_ddp:>16}{found['everstep'][figure]:>12}")
    else:
        print(f"{'':>12}  {str(found)[:300]}")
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
        found["cuda"], found["nccl"] = (
            torch.version.cuda,
            ".".join(map(str, torch.cuda.nccl.version())),
        )  # type: ignore[no-untyped-call]
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = [check.name for check in CHECKS]
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cuda")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME")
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
            print(f"{check.name:>12}  {check.claim}")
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
        ends_at = time.monotonic() + TOTAL_S * (SLOW_FACTOR if options.slow else 1)
        for check in map(for_slow_machine, CHECKS) if options.slow else CHECKS:
            if check.name not in options.only:
                continue
            row = run(check, options.device, environment, ends_at - time.monotonic())
            report["checks"].append(row)
            show(row)
            # after each: the machine may go away
            options.report.write_text(json.dumps(report, indent=1) + "\n")
    print(f"All of this is in {options.report}.")
    sys.exit(any(row["result"] in FAILURES for row in report["checks"]))


if __name__ == "__main__":
    main()
