"""What a steady step of a native loop costs on GPUs, in counts, beside torch's DDP.

    .venv-gpu/2.16.0/bin/python -m tests.support.fakegpu bench/replica_groups/gpu_counts [--against REVISION] [--json]

It runs on the emulated GPUs, which `make gpu-emulated` installs. The models have the layers of
ResNet-50 and of Llama 3.2 1B at a sixteenth of their width, and all sizes of buckets shrink with
them. "One node" is two groups of one rank, and "several" is two groups of two ranks.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from workers.job import Job

ROOT = Path(__file__).resolve().parents[3]
WORKER = Path(__file__).resolve().with_name("worker.py")
PATIENCE_S = 3600.0
MODELS = ("resnet", "llama")
TORCHRUN = ("torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")
EVERSTEP = ("everstep.cli", "run", "--no-standby", "--replica-groups=2")
LAUNCHERS = {
    "one node": (*EVERSTEP, "--nproc-per-node=1"),
    "several": (*EVERSTEP, "--nproc-per-node=2"),
    "DDP": (*TORCHRUN, "--nproc-per-node=2"),
}
ROWS = {
    "waits": "the host waits until the GPU is idle",
    "exchanges": "TCP exchanges that it waits for in a row",
    "nccl_calls": "NCCL calls",
    "hooks_ms": "our processor time in gradient hooks, in ms",
}


def counts_of(model: str, layout: str, source: Path = ROOT / "src") -> dict[str, float]:
    paths = [str(source), str(ROOT), os.environ.get("PYTHONPATH", "")]
    variables = {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1"}
    with Job(PATIENCE_S) as job:
        report = job.folder / "counts.json"
        command = [sys.executable, "-m", *LAUNCHERS[layout], WORKER, model, layout, report]
        job.until_done(job.launch("the launcher", command, variables, cwd=job.folder))
        return json.loads(report.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--against", metavar="REVISION", help="count for this commit instead")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--layouts", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS))
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if "FAKEGPU_LIBRARY" not in os.environ:
        parser.error("start this script with `python -m tests.support.fakegpu`")
    with tempfile.TemporaryDirectory() as folder:
        if args.against:
            archive = subprocess.check_output(["git", "archive", args.against, "src"], cwd=ROOT)
            subprocess.run(["tar", "x", "-C", folder], input=archive, check=True)
        source = Path(folder if args.against else ROOT, "src")
        columns = {
            f"{model}, {layout}": counts_of(model, layout, source)
            for model in args.models
            for layout in args.layouts
        }
    if args.json:
        print(json.dumps(columns))
        return
    print("| in a steady step |", " | ".join(columns), "|")
    print("|---" * (1 + len(columns)) + "|")
    for key, title in ROWS.items():
        print("|", title, "|", " | ".join(f"{it[key]:g}" for it in columns.values()), "|")


if __name__ == "__main__":
    main()
