"""Creates the files of in-memory checkpoints for the workers, and reuses or frees them afterwards.

Allocating and freeing a file takes much longer than filling it. So the agent keeps every file open,
and not only those of the latest checkpoint. A worker that exits then frees nothing, and its
successor gets the same files for its own saves.

A file must not be reused while anybody can still read or write it, and the kernel proves that. A
worker gets an open file description of its own, with a shared `flock` on it. Every other use is a
duplicate or a mapping of that description: the agent's descriptor of a checkpoint that it holds, a
write to the directory, a transfer to another node, and whatever a forked child has inherited. The
lock ends with the last of them. The file is then *unused*.
"""

import dataclasses
import fcntl
import os
import threading
from collections.abc import Iterable

from everstep.net.memory_file import CHECKPOINT_FILE, allocated_bytes, memory_file

# Memory is short if less is free than the unused files take, and less than this. The scripts of
# eight ranks need about 10 s to allocate this much, and the agent looks once a second.
ENOUGH_FREE_BYTES = 100 << 30


@dataclasses.dataclass(eq=False)
class _File:
    # This description is never passed on, and holds no lock.
    descriptor: int
    # Only this rank gets the file again, since its pages are near that rank's CPUs.
    local_rank: int
    # A worker that is not reaped yet has saved into the file. A dying worker loses its lock before
    # its GPU has certainly stopped writing.
    awaits_reaping: bool = False

    def is_unused(self) -> bool:
        try:
            fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        return True

    def open_locked(self) -> int:
        descriptor = os.open(f"/proc/self/fd/{self.descriptor}", os.O_RDWR)
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return descriptor


class MemoryFiles:
    """All files that this node's workers have asked for. No method waits.

    The MemoryServer calls these methods with its lock held.
    """

    def __init__(self) -> None:
        self._files: list[_File] = []
        # The threads that are freeing files, each with the size of its file.
        self._freeing: dict[threading.Thread, int] = {}
        self._has_run_out_of_memory = False

    def take(self, local_rank: int, size: int, *, is_for_saves: bool) -> int:
        """Return a descriptor of the unused file that is nearest to this size, or of a new one.

        The worker sets the size. So it never allocates a file while one of its own lies unused.
        """
        # A running worker has closed these, as it does when an `es.restartable` function fails.
        self._free(it for it in self._unused() if it.awaits_reaping)
        reusable = [
            it for it in self._unused() if it.local_rank == local_rank and not it.awaits_reaping
        ]
        if reusable:
            file = min(reusable, key=lambda it: abs(allocated_bytes(it.descriptor) - size))
        else:
            file = _File(memory_file(CHECKPOINT_FILE), local_rank)
            self._files.append(file)
        file.awaits_reaping = is_for_saves
        return file.open_locked()

    def note_workers_reaped(self) -> None:
        for file in self._files:
            file.awaits_reaping = False

    def note_out_of_memory(self) -> None:
        """From now on, take memory to be short, however much is free."""
        self._has_run_out_of_memory = True

    def unused_bytes(self) -> int:
        """Return how much memory is as good as free: a worker may reuse it, or it is being freed."""
        being_freed = sum(size for thread, size in self._freeing.items() if thread.is_alive())
        return being_freed + sum(allocated_bytes(it.descriptor) for it in self._unused())

    def free_unused(self) -> None:
        self._free(self._unused())

    def free_if_short(self, free_bytes: int) -> None:
        """Free the unused files, unless the free memory leaves the script enough room."""
        if self._has_run_out_of_memory or free_bytes < min(self.unused_bytes(), ENOUGH_FREE_BYTES):
            self.free_unused()

    def close(self) -> None:
        self._free(self._files)

    def _unused(self) -> list[_File]:
        return [it for it in self._files if it.is_unused()]

    def _free(self, files: Iterable[_File]) -> None:
        """Close each file on a thread of its own, since that takes up to 0.2 s for each GB."""
        self._freeing = {it: size for it, size in self._freeing.items() if it.is_alive()}
        for file in list(files):
            self._files.remove(file)
            thread = threading.Thread(
                target=os.close, args=(file.descriptor,), name="everstep-free", daemon=True
            )
            self._freeing[thread] = allocated_bytes(file.descriptor)
            try:
                thread.start()
            except RuntimeError:
                # The process has too many threads.
                os.close(file.descriptor)
