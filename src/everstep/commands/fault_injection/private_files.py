"""Keeps a script that `everstep campaign` runs from changing any real file.

Each run has a mount namespace in which all mounts are read-only. The directories that the script
writes to are covered with an overlay: it reads the real files, and its changes go to memory. So
every run starts from the same files.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Iterable
from pathlib import Path

from everstep.commands.fault_injection.plan import Plan

# These hold no files of a real run. The campaign has a /run of its own (sandbox.py).
_SYSTEM = ("/proc", "/sys", "/run", "/dev/pts")


class PrivateFiles:
    """One run's private view of the file system, in which its changes go to memory.

    Use this as a context manager, and start each of the run's programs with `command`.
    """

    def __init__(
        self,
        folder: Path,
        writable: Iterable[Path],
        hidden: Path | None = None,
        shared: Iterable[Path] = (),
    ) -> None:
        """`folder` is in memory. The run finds the directory `hidden` empty.

        The `shared` directories are the campaign's own, and the run's changes to them are real.
        """
        self._folder = folder
        self._writable = sorted(set(filter(_has_real_files, writable)) - {Path("/"), Path("/dev")})
        self._hidden = hidden
        self._shared = {it.resolve(): folder / f"shared-{n}" for n, it in enumerate(shared)}
        self._overlays: dict[Path, Path] = {}
        # For each writable directory, where the files appear that the run writes to it.
        self.written_to: dict[str, str] = {}
        # These directories stay read-only, each for this reason.
        self.refusals: dict[Path, str] = {}

    def __enter__(self) -> PrivateFiles:
        self._folder.mkdir()
        mounts = list(filter(_has_real_files, _mount_points()))
        for number, directory in enumerate(self._writable):
            self._make_overlay(directory, self._folder / str(number))
        lines = ["set -e"]
        # These second mounts stay writable when the first ones become read-only.
        for directory, second in self._shared.items():
            second.mkdir()
            lines.append(_bind(directory, second))
        # A mount that is covered by another, or closed to this user, is safe already.
        lines += [
            f"if mountpoint -q {mount}; then mount -o remount,bind,ro {mount}; fi"
            for mount in map(_quoted, mounts)
        ]
        for directory, merged in self._overlays.items():
            # An overlay does not show the mounts within its directory, such as a dataset's.
            lines += [
                f"{_bind(it, merged / it.relative_to(directory))} || true"
                for it in mounts
                if directory in it.parents
            ]
        lines += [_bind(merged, directory) for directory, merged in self._overlays.items()]
        lines += [_bind(second, directory) for directory, second in self._shared.items()]
        if self._hidden is not None:
            empty = self._folder / "empty"
            empty.mkdir()
            self.written_to[str(self._hidden)] = str(empty)
            lines += [f"mkdir -p {_quoted(self._hidden)}", _bind(empty, self._hidden)]
        lines += [f"cd {_quoted(Path.cwd())}", 'exec "$@"']
        (self._folder / "enter").write_text("\n".join(lines), errors="surrogateescape")
        return self

    def __exit__(self, *_: object) -> None:
        for merged in self._overlays.values():
            subprocess.run(["umount", "--lazy", merged], check=True)

    def command(self, *words: str) -> list[str]:
        """Return a command line that runs this one in the private view."""
        return ["unshare", "--mount", "sh", str(self._folder / "enter"), *words]

    def _make_overlay(self, directory: Path, own: Path) -> None:
        for name in ("upper", "work", "merged"):
            (own / name).mkdir(parents=True)
        # The options could not hold a path with a comma or a colon.
        (own / "lower").symlink_to(directory)
        layers = f"lowerdir={own}/lower,upperdir={own}/upper,workdir={own}/work"
        problem = ""
        # Only root can do without `userxattr`, which needs Linux 5.11.
        for options in (f"{layers},userxattr", layers):
            command = ["mount", "-t", "overlay", "-o", options, "overlay", str(own / "merged")]
            result = subprocess.run(command, capture_output=True, text=True)
            if result.returncode == 0:
                self._overlays[directory] = own / "merged"
                self.written_to[str(directory)] = str(own / "upper")
                return
            problem = " ".join(result.stderr.split())
        self.refusals[directory] = problem


def expected_directories(plan: Plan) -> set[Path]:
    """Return the directories in which the script is likely to write."""
    arguments = (word.rpartition("=")[2] for word in plan.script[1:])
    named = [it for it in arguments if it.startswith(("/", "../"))]
    usual: list[str | Path] = [Path.cwd(), Path.home(), "/tmp", "/dev/shm", plan.checkpoints or "."]
    found = {existing_directory(Path(it)) for it in (*usual, *named, *plan.compare)}
    # A file cannot be renamed from one overlay to another, so the working directory has only one.
    cwd = Path.cwd()
    within = {it for it in found if cwd in it.parents and it.stat().st_dev == cwd.stat().st_dev}
    return found if cwd == Path("/") else found - within


def existing_directory(path: Path) -> Path:
    """Return the innermost directory on this path that exists."""
    path = Path(os.path.realpath(path))
    return next(it for it in (path, *path.parents) if os.path.isdir(it))


def _has_real_files(path: Path) -> bool:
    return not any(map(path.is_relative_to, _SYSTEM))


def _mount_points() -> list[Path]:
    lines = Path("/proc/self/mounts").read_text(errors="surrogateescape").splitlines()
    # The kernel writes a space as \040.
    escaped = {line.split(" ")[1] for line in lines}
    return sorted(Path(re.sub(r"\\(\d{3})", lambda it: chr(int(it[1], 8)), p)) for p in escaped)


def _bind(source: Path, target: Path) -> str:
    return f"mount --rbind {_quoted(source)} {_quoted(target)}"


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))
