"""Saves a checkpoint with each Python, and resumes from it with each.

    python tests/releases/across_pythons.py PYTHON...

Each PYTHON has torch and Everstep's other dependencies, and runs this checkout. The resumed job
must end with the weights of one that was never stopped.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy
import stored_jobs

HERE = Path(__file__).resolve().parent
VERSIONS = (
    "import platform, torch; print(platform.python_version(), 'with torch', torch.__version__)"
)


def last_line(python: str, *arguments: object) -> str:
    environment = os.environ | {"PYTHONPATH": str(HERE.parents[1] / "src"), "OMP_NUM_THREADS": "1"}
    command = [python, *map(str, arguments)]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.splitlines()[-1]


def train(python: str, folder: Path, steps: int) -> dict[str, object]:
    return json.loads(last_line(python, stored_jobs.__file__, "checkpointer", folder, steps))


def main(pythons: list[str], folder: Path) -> None:
    names = {python: last_line(python, "-c", VERSIONS) for python in pythons}
    undisturbed = train(sys.executable, folder / "undisturbed", stored_jobs.ENDS_AT)
    for number, writer in enumerate(pythons):
        saved = folder / str(number)
        train(writer, saved, stored_jobs.STOPPED_AT)
        for reader in pythons:
            copy = Path(shutil.copytree(saved, folder / "copy"))
            resumed = train(reader, copy, stored_jobs.ENDS_AT)
            shutil.rmtree(copy)
            assert resumed["first_step"] == stored_jobs.STOPPED_AT
            numpy.testing.assert_allclose(resumed["weights"], undisturbed["weights"], atol=1e-4)
            print(f"saved by {names[writer]}, resumed by {names[reader]}", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(sys.argv[1:], Path(temporary))
