"""Writes an agent's in-memory checkpoints to `es.MemoryCheckpointer(directory=...)`, on a thread.

A write is due periodically and when the agent exits, so that the next job can resume. The storage
may block a call for hours, so the agent touches it only on this thread, and on the one that renews
its claim (directory_claim.py).

Each node writes its own files of a checkpoint into an "incomplete-" folder. The node that finds all
files there *publishes* the checkpoint, by renaming that folder. After `memory.discard()`, the
checkpoints so far are *rejected*: they are renamed so that no job resumes from them.
"""

import collections
import errno
import math
import threading
import time
from collections.abc import Callable

from everstep.core.memory.choice import StageCompletion
from everstep.core.memory.messages import LogOnce, UseDirectory, WriterState
from everstep.core.memory.parts import CheckpointId, PartId
from everstep.storage.directory import COMPLETION, INCOMPLETE, Directory
from everstep.storage.directory_claim import DirectoryClaim
from everstep.storage.files import write_record
from everstep.storage.node_write import NodeWrite, WriteCanceled

# A failed task is retried after TRY_PAUSE_S. The user is warned once it has failed for
# WARN_AFTER_S.
TRY_PAUSE_S = 1.0
WARN_AFTER_S = 2.0
# A periodic write then ends, and a newer checkpoint is due after this time. Any other task is tried
# for this long, since nothing would replace it.
RETRY_S = 60.0
# The user is warned of a write that takes longer than this, or than the interval of the writes.
SLOW_S = 600.0
# An agent that exits stops waiting for a write that has made no progress for this long.
STALLED_S = 600.0

# A task writes this node's files of a checkpoint, records that the training loop has ended, or
# rejects all checkpoints before the given one.
Task = NodeWrite | StageCompletion | CheckpointId


class DirectoryWriter:
    """A queue of tasks for one directory. The public methods are thread-safe and do not block."""

    def __init__(
        self, settings: UseDirectory, node: str, report: Callable[[LogOnce], None]
    ) -> None:
        self.settings = settings
        self.directory = Directory(settings.path)
        self._node = node
        self._report = report
        # Two of a job's agents hold a claim: a file that they keep rewriting, so that other jobs
        # stay out. Its `check` raises OSError if another job has taken the directory over.
        self.claim: DirectoryClaim | None = None
        # These are the checkpoints that this node has seen published.
        self.published: set[CheckpointId] = set()
        # This is called with the Unix time at which a newly published checkpoint was saved.
        self.on_published: Callable[[float], None] = lambda _: None
        self._due_at = time.monotonic() + settings.every_s
        self._began_at = 0.0
        self._is_leaving = False
        # The latest error was a full disk or quota, so the next write first makes room.
        self._is_full = False
        # The latest task has failed.
        self.has_failed = False
        # The lock guards the tasks. The first task is running. An empty queue has no thread.
        self._lock = threading.Lock()
        self._tasks: collections.deque[Task] = collections.deque()

    def hold_claim(self) -> None:
        if self.claim is None:
            self.claim = DirectoryClaim(self.directory.path, self.settings.job, self._node)
            self.claim.start()

    def note_leaving(self) -> None:
        """Note that the agent is exiting. A failing write is then retried for RETRY_S."""
        self._is_leaving = True
        if self.claim is not None:
            self.claim.is_leaving = True

    def add(self, task: Task) -> None:
        with self._lock:
            self._tasks.append(task)
            if len(self._tasks) == 1:
                self._began_at = time.monotonic()
                threading.Thread(target=self._run, name="everstep-storage", daemon=True).start()

    def cancel(self, is_unwanted: Callable[[CheckpointId], bool]) -> None:
        """Cancel writes. Their files may change as soon as this returns."""
        for write in self._writes():
            write.is_canceled |= is_unwanted(write.checkpoint)

    def state(self) -> WriterState:
        writing = frozenset(it.checkpoint for it in self._writes() if not it.is_canceled)
        is_due = not self._tasks and time.monotonic() >= self._due_at
        return WriterState(is_write_due=is_due, writing=writing)

    def is_advancing(self) -> bool:
        """Return whether a task is running, and has begun or made progress within STALLED_S."""
        advanced_at = max([self._began_at, *(it.advanced_at for it in self._writes()[:1])])
        return bool(self._tasks) and time.monotonic() < advanced_at + STALLED_S

    def warn_if_slow(self) -> None:
        limit_s = min(SLOW_S, max(self.settings.every_s, WARN_AFTER_S + TRY_PAUSE_S))
        if self._tasks and time.monotonic() > self._began_at + limit_s:
            self._warn(f"a write to {self.directory.path} has not finished after {limit_s:g} s")

    def _writes(self) -> list[NodeWrite]:
        with self._lock:
            return [task for task in self._tasks if isinstance(task, NodeWrite)]

    def _warn(self, text: str) -> None:
        self._report(LogOnce(f"{text}. Check the storage", is_warning=True))

    # ---- the thread

    def _run(self) -> None:
        while True:
            task = self._tasks[0]
            self._began_at = time.monotonic()
            # A job whose last checkpoint is missing has not finished, and may run again.
            if not (isinstance(task, StageCompletion) and self.has_failed):
                self.has_failed = not self._keep_trying(task)
            if isinstance(task, NodeWrite):
                task.close()
                is_published = task.checkpoint in self.published
                self._due_at = self._began_at + self.settings.every_s
                if not is_published:
                    self._due_at = min(self._due_at, time.monotonic() + RETRY_S)
            with self._lock:
                self._tasks.popleft()
                if not self._tasks:
                    return

    def _keep_trying(self, task: Task) -> bool:
        """Run the task with retries. Return True if it succeeds or raises WriteCanceled."""
        failed_at = math.inf
        while True:
            try:
                return self._perform(task)
            except WriteCanceled:
                return True
            except OSError as error:
                failed_at = min(failed_at, time.monotonic())
                self._is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                problem = error.strerror or str(error)
            failing_s = time.monotonic() - failed_at
            if failing_s >= WARN_AFTER_S:
                self._warn(f"cannot write to {self.directory.path}: {problem}")
                is_periodic = isinstance(task, NodeWrite) and not self._is_leaving
                if is_periodic or failing_s >= RETRY_S:
                    return False
            time.sleep(TRY_PAUSE_S)

    def _perform(self, task: Task) -> bool:
        """Try a task once, unless it is canceled. Return False if a write stays incomplete."""
        if self.claim is not None:
            self.claim.check()
        match task:
            case NodeWrite(is_canceled=False):
                return self._write(task)
            case StageCompletion():
                write_record(self.directory.path / COMPLETION, task)
            case CheckpointId():
                for folder in self.directory.reject(task, self.settings.job):
                    self._report(LogOnce(f"a rejected checkpoint is set aside as {folder}"))
        return True

    def _write(self, write: NodeWrite) -> bool:
        checkpoint = write.checkpoint
        # Up to two nodes hold rank 0's part. To limit the storage's load, other nodes delete old
        # files only after they have found the disk full.
        cleans_up = PartId(checkpoint, 0) in write.files
        if self._is_full:
            self._is_full = False
            self.directory.delete_incomplete(checkpoint)
        elif cleans_up:
            # Failed writes must not fill the disk. Slower nodes may still complete the latest one.
            incomplete = self.directory.checkpoints(INCOMPLETE)
            for previous in [it for it in incomplete if it < checkpoint][:1]:
                self.directory.delete_incomplete(previous)
        # The write waits for the other nodes' files, unless a newer write is queued.
        if not write.run(may_wait=lambda: len(self._writes()) == 1):
            if len(self._writes()) == 1 and not write.is_canceled:
                self._warn(f"other nodes have not written their files to {self.directory.path}")
            return False
        self.directory.apply_rejections(self.settings.job)
        self.published.update(self.directory.checkpoints())
        if checkpoint in self.published:
            self.on_published(write.record.saved_at)
            folder = self.directory.folder(checkpoint)
            self._report(LogOnce(f"wrote {folder} in {time.monotonic() - self._began_at:.1f} s"))
        if cleans_up:
            self.directory.delete_old()
        return True
