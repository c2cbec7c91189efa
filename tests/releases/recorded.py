"""The records that record.py has written, and the source of earlier releases."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

HERE = Path(__file__).parent
LAST_MANUAL = HERE / "last_manual"
# Each of these releases has a folder with what it has stored.
COMMITS = {
    "0.1.0": "78a73c2",
    "0.2.0": "fa0a5b4",
    "0.3.0": "a7400edd",
    "0.4.0": "44c1b1cb",
    "0.5.0": "fe9bb451",
    "0.6.0": "1f748c5f",
    "0.7.0": "1aaf1cb8",
    "0.8.0": "e339314b",
    "0.9.0": "791f9a1d",
    "0.10.0": "6528c036",
}
RELEASES = list(COMMITS)


def surface() -> list[str]:
    """Return a line for each name that the last release's manual shows."""
    return (LAST_MANUAL / "surface.txt").read_text("utf-8").splitlines()


def program(name: str) -> Path:
    return LAST_MANUAL / "programs" / f"{name}.py.txt"


def source_of(release: str, folder: Path) -> str:
    """Return the PYTHONPATH of a release, which is unpacked into `folder`. "today" is this one."""
    if release == "today":
        return str(HERE.parents[1] / "src")
    if not (folder / release).exists():
        command = ["git", "archive", COMMITS[release], "src"]
        found = subprocess.run(command, cwd=HERE.parents[1], capture_output=True)
        if found.returncode != 0:
            pytest.skip("this checkout lacks the history of the repository")
        with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
            archive.extractall(folder / release, filter="data")
    return str(folder / release / "src")
