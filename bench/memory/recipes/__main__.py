"""Runs an ordinary GPU script under torchrun, and with in-memory checkpoints through a fault.

    python bench/memory/recipes NAME [--device cpu] [--logs FOLDER]

Both runs must end with the same weights, bit for bit. The second must also resume from a
checkpoint, and need hardly more GPU memory. table.py lists the recipes, and `make gpu` runs them all.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from table import RECIPES

STOPPED = 92
# The checksums of a save need this much GPU memory, whatever the size of the state.
EXTRA_MIB_MAX = 40


class Outcome(NamedTuple):
    code: int
    log: str
    digests: list[str]
    peak_mib: int


def run(recipe, device, log, *, is_plain):
    launcher = ["everstep.cli", "run", "--max-restarts=4", *recipe.options.split()]
    variables = dict(it.split("=") for it in recipe.variables.split())
    if is_plain:
        launcher = ["torch.distributed.run"]
        variables["PLAIN"] = "1"
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        variables |= {"DEVICE": device, "OMP_NUM_THREADS": "1"}
        variables |= {"XDG_RUNTIME_DIR": folder, "XDG_STATE_HOME": folder}
        code = STOPPED
        # A job that was stopped continues from its directory.
        while code == STOPPED:
            command = [sys.executable, "-m", *launcher, f"--nproc-per-node={recipe.ranks}"]
            command += ["--standalone", "--local-addr=127.0.0.1"]
            command.append(Path(__file__).resolve().with_name(f"{recipe.script}.py"))
            code = subprocess.call(
                command, cwd=folder, env=os.environ | variables, stdout=output, stderr=output
            )
        results = [it.read_text().split() for it in sorted(Path(folder).glob("result-*"))]
    peak_mib = max((int(peak) for _, peak in results), default=0)
    return Outcome(code, log.read_text(errors="replace"), [it for it, _ in results], peak_mib)


def problem_of(recipe, ours, plain, resumed_at):
    if plain.code or len(plain.digests) != recipe.ranks:
        return f"{plain.log}\nthe script fails under torchrun"
    if ours.code:
        return f"{ours.log}\nthe job has ended with code {ours.code}"
    if not resumed_at:
        return f"{ours.log}\nthe job has not resumed from a checkpoint"
    if ours.digests != plain.digests:
        return f"{ours.log}\nthe weights differ from those under torchrun"
    if ours.peak_mib > plain.peak_mib + EXTRA_MIB_MAX:
        return f"the job needs {ours.peak_mib} MiB of GPU memory, and torchrun {plain.peak_mib} MiB"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=RECIPES)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cuda")
    parser.add_argument("--logs", type=Path, default=os.environ.get("LOGS"), help="keep the logs")
    args = parser.parse_args()
    recipe = RECIPES[args.name]
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        logs = args.logs or Path(folder)
        runs = [
            pool.submit(
                run, recipe, args.device, logs / f"{args.name}-{way}.log", is_plain=is_plain
            )
            for way, is_plain in (("everstep", False), ("torchrun", True))
        ]
        ours, plain = (it.result() for it in runs)
    resumed_at = [int(it) for it in re.findall(r"resum\w+ from [^\n]*?step (\d+)", ours.log)]
    if problem := problem_of(recipe, ours, plain, resumed_at):
        sys.exit(problem)
    peaks = {"everstep": ours.peak_mib, "torchrun": plain.peak_mib}
    print(json.dumps({"resumed at": resumed_at, "peak MiB": peaks}))


if __name__ == "__main__":
    main()
