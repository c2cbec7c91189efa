"""The folders that record.py has written, one for each release."""

from pathlib import Path

HERE = Path(__file__).parent
RELEASES = sorted(folder.name for folder in HERE.glob("[0-9]*.*.*") if folder.is_dir())


def surface(release: str) -> list[str]:
    """Return the release's lines. A file beside its folder has those that the record has missed."""
    files = [HERE / release / "surface.txt", *HERE.glob(f"*-{release}.txt")]
    return [line for file in files for line in file.read_text("utf-8").splitlines()]


def program(release: str, name: str) -> Path:
    return HERE / release / "programs" / f"{name}.py.txt"


def files_of(release: str) -> list[Path]:
    return sorted(file for file in (HERE / release).rglob("*") if file.is_file())
