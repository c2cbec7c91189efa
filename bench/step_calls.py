"""Counts the Python calls that a steady step makes in Everstep's own code, with two groups.

    python bench/step_calls.py [--against REVISION] [--json]

Unlike a time, the count does not depend on the machine's load. Python counts each item of a
generator as a call.
"""

import argparse
import json
import subprocess
import tempfile
from pathlib import Path

from workers.job import EVERSTEP, Job

ROOT = Path(__file__).parents[1]
WORKER = ROOT / "bench/workers/counted_worker.py"
PATIENCE_S = 600.0


def counts_of(source: Path, loop: str = "native") -> dict[str, int]:
    with Job(PATIENCE_S) as job:
        command = [*EVERSTEP, "run", "--replica-groups", "2", WORKER, loop, job.folder]
        job.until_done(job.launch("the launcher", command, {"PYTHONPATH": str(source)}))
        return json.loads((job.folder / "counts.json").read_text())


def counts_at(revision: str) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", revision, "src"], cwd=ROOT)
        subprocess.run(["tar", "x", "-C", folder], input=archive, check=True)
        return counts_of(Path(folder, "src"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", metavar="REVISION", help="also count for this commit")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    results = {
        "this tree": counts_of(ROOT / "src"),
        "this tree, a converted script": counts_of(ROOT / "src", "converted"),
    }
    if args.against:
        results[args.against] = counts_at(args.against)
    if args.json:
        print(json.dumps(results))
        return
    for name, counts in results.items():
        print(f"{name}: {counts['calls']} calls a step, in {counts['files']} files")


if __name__ == "__main__":
    main()
