"""Processes that begin with torch imported, so that sixteen of them start in a second."""

import multiprocessing
import os
import threading

DEADLINE_S = 120.0

# A test run has one fork server, so it has one list of what that imports.
forks = multiprocessing.get_context("forkserver")
forks.set_forkserver_preload(
    [
        "tests.support.kit.preloaded",
        "tests.replica_groups.loops.habits",
        "tests.replica_groups.faults_by_line.forked_run",
    ]
)

# Starting a process reads the exit codes of all others, which is not safe in two threads at once.
_lock = threading.Lock()


class Forked:
    """A process that runs `target(*arguments, pipe)`. `with` kills it, unless it has ended."""

    def __init__(self, target, *arguments):
        self.pipe, theirs = forks.Pipe()
        self.process = forks.Process(target=target, args=(*arguments, theirs))
        with _lock:
            self.process.start()
        theirs.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.end()

    def receive(self):
        """Return the next thing that the process sends."""
        assert self.pipe.poll(DEADLINE_S), "the other process said nothing"
        return self.pipe.recv()

    def signal(self, number):
        os.kill(self.process.pid, number)

    def end(self):
        with _lock:
            if self.process.is_alive():
                self.process.kill()
            self.process.join(DEADLINE_S)
        self.pipe.close()
