"""The disk that the job's checkpoints go to, and what can happen to it.

It is a tmpfs, mounted over the script's checkpoint folder within the campaign's sandbox. So no real
disk is filled, and what the folder really holds is neither read nor damaged.
"""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

DAMAGED_BYTES = 4096
USUAL_SIZE = "size=50%"


class FileStatus(NamedTuple):
    size: int
    written_at: float


class Storage:
    """A disk that can be made to fail. It is mounted over `folder` within a `with` block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._existed_before = True

    def __enter__(self) -> Storage:
        self._existed_before = self._folder.exists()
        self._folder.mkdir(parents=True, exist_ok=True)
        command = ["mount", "-t", "tmpfs", "-o", USUAL_SIZE, "checkpoints", str(self._folder)]
        subprocess.run(command, check=True)
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", str(self._folder)], check=True)
        if not self._existed_before:
            self._folder.rmdir()

    def fill(self) -> bool:
        """Shrink the disk to what is in use. Return False if more was written in the meantime."""
        # The size is at least 1, because to tmpfs a size of 0 means no limit.
        return self._remount(f"size={max(1, shutil.disk_usage(self._folder).used)}")

    def refuse_writes(self) -> bool:
        """Make the disk read-only. This fails and returns False if a file is open for writing."""
        return self._remount("ro")

    def repair(self) -> bool:
        return self._remount(f"rw,{USUAL_SIZE}")

    def large_files(self) -> dict[Path, FileStatus]:
        """Return the files that have more than half the size of the largest one.

        The campaign does not know the format of the script's checkpoints. It takes the large files
        for those with the weights, and ignores small ones such as an index.
        """
        found = {}
        # The job deletes old checkpoints meanwhile. `os.walk` skips a folder that has gone.
        for folder, _, names in os.walk(self._folder):
            for file in (Path(folder, name) for name in names):
                with contextlib.suppress(FileNotFoundError):
                    stat = file.stat()
                    found[file] = FileStatus(stat.st_size, stat.st_mtime)
        largest = max((status.size for status in found.values()), default=0)
        return {file: status for file, status in found.items() if status.size > largest / 2}

    def count_saves(self, *, since: float = 0.0) -> int:
        """Count the checkpoints written after `since`, including those that are incomplete.

        A large file at the top of the disk is one checkpoint. So is a subfolder with large files,
        however many they are.
        """
        files = [file for file, status in self.large_files().items() if status.written_at > since]
        return len({file if file.parent == self._folder else file.parent for file in files})

    def last_written(self) -> float:
        return max((status.written_at for status in self.large_files().values()), default=0.0)

    def damage(self) -> None:
        """Flip a bit in each byte of a block of the newest large file, if there is one."""
        files = self.large_files()
        if not files:
            return
        newest = max(files, key=lambda file: files[file].written_at)
        with newest.open("r+b") as stream:
            # The damage should hit the weights. They fill the first third of the file if Adam's two
            # moments fill the rest. The middle of the first third is at one sixth.
            offset = stream.seek(files[newest].size // 6)
            block = stream.read(DAMAGED_BYTES)
            stream.seek(offset)
            stream.write(bytes(byte ^ 1 for byte in block))

    def _remount(self, options: str) -> bool:
        command = ["mount", "-o", f"remount,{options}", str(self._folder)]
        return subprocess.run(command, capture_output=True).returncode == 0
