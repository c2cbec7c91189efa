"""The pause for an in-memory checkpoint, beside that for the Hugging Face Trainer's own save.

    .venv-trainers/bin/python bench/memory/trainer_saves.py [--layers 12] [--only zero3]

A GPT-2 trains on two CPU ranks. Each pause is the whole time between two steps, on the slower rank.
The first steps are saved in memory only. After each of the last ones the Trainer saves too, into a
temporary folder and without fsync, and that pause ends when its save does. The figures are medians.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STRATEGIES = ("zero3", "fsdp2")
TIMEOUT_S = 900.0


def measure(strategy, layers):
    launcher = ["-m", "everstep.cli", "run", "--standalone", "--nproc-per-node=2", "--no-standby"]
    worker = [str(ROOT / "bench/workers/trainer_saves_worker.py"), strategy, str(layers)]
    variables = {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "PYTHONPATH": str(ROOT)}
    with tempfile.TemporaryDirectory() as folder:
        job = subprocess.run(
            [sys.executable, *launcher, *worker],
            cwd=folder,
            env=os.environ | variables | {"TORCHDYNAMO_DISABLE": "1"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if job.returncode:
            sys.exit(f"{job.stderr}\nthe job has failed")
        return [json.loads(it.read_text()) for it in Path(folder).glob("pauses-*")]


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--layers", type=int, default=12, help="of 1.8 million parameters each")
    parser.add_argument("--only", choices=STRATEGIES)
    args = parser.parse_args()
    print("strategy  in memory  Trainer's save  ratio")
    for strategy in [args.only] if args.only else STRATEGIES:
        first, second = measure(strategy, args.layers)
        memory, own = (
            statistics.median(map(max, first[it], second[it], strict=True))
            for it in ("memory", "own")
        )
        print(f"{strategy:8}  {memory:7.3f} s  {own:12.3f} s  {own / memory:5.1f}", flush=True)


if __name__ == "__main__":
    main()
