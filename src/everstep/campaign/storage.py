"""The disk that the job's checkpoints go to, and what can happen to it.

It is a file system in memory, which covers the script's folder within the campaign's sandbox. So no
real disk is filled, and what the folder really holds is neither read nor damaged.
"""

import contextlib
import shutil
import subprocess
from pathlib import Path

DAMAGED_BYTES = 4096
USUAL_SIZE = "size=50%"


class Storage:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._was_there = True

    def __enter__(self) -> "Storage":
        self._was_there = self._folder.exists()
        self._folder.mkdir(parents=True, exist_ok=True)
        command = ["mount", "-t", "tmpfs", "-o", USUAL_SIZE, "checkpoints", str(self._folder)]
        subprocess.run(command, check=True)
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", str(self._folder)], check=True)
        if not self._was_there:
            self._folder.rmdir()

    def fill(self) -> bool:
        """Shrink the disk to what is in use. Return False if more was written in the meantime."""
        # The size is at least 1, because to tmpfs a size of 0 means no limit.
        return self._remount(f"size={max(1, shutil.disk_usage(self._folder).used)}")

    def refuse_writes(self) -> bool:
        """Turn read-only, as a disk does after an error. Return False while a file is written."""
        return self._remount("ro")

    def repair(self) -> bool:
        return self._remount(f"rw,{USUAL_SIZE}")

    def files(self) -> dict[Path, tuple[int, float]]:
        """Return the size of each large file, and when it was last written.

        A file is *large* if it has more than half the size of the largest one.
        """
        found = {}
        # The job deletes old checkpoints meanwhile.
        with contextlib.suppress(FileNotFoundError):
            for file in self._folder.rglob("*"):
                if file.is_file():
                    status = file.stat()
                    found[file] = status.st_size, status.st_mtime
        largest = max((size for size, _ in found.values()), default=0)
        return {file: it for file, it in found.items() if it[0] > largest / 2}

    def count_saves(self, *, since: float = 0.0) -> int:
        """Count the checkpoints, whole or not. Each is a large file, or a folder that has some."""
        files = [file for file, (_, written) in self.files().items() if written > since]
        return len({file if file.parent == self._folder else file.parent for file in files})

    def last_written(self) -> float:
        return max((written for _, written in self.files().values()), default=0.0)

    def damage(self) -> None:
        """Flip a bit in each byte of a block of the newest large file, if there is one."""
        files = self.files()
        if not files:
            return
        newest = max(files, key=lambda file: files[file][1])
        with newest.open("r+b") as stream:
            # A checkpoint with Adam's state has the weights in its first third. Aim at the middle
            # of that third.
            offset = stream.seek(files[newest][0] // 6)
            block = stream.read(DAMAGED_BYTES)
            stream.seek(offset)
            stream.write(bytes(byte ^ 1 for byte in block))

    def _remount(self, options: str) -> bool:
        command = ["mount", "-o", f"remount,{options}", str(self._folder)]
        return subprocess.run(command, capture_output=True).returncode == 0
