"""The exit codes of Everstep's processes.

The table in docs/reference/exit-codes.md is made from them.
"""

import enum


class ExitCode(enum.IntEnum):
    """The exit codes of `everstep` commands, and of workers that Everstep ends.

    As in a shell, 128+n means that signal n ended the process.
    """

    # The job finished, or the group left on request.
    OK = 0
    # The script or the command failed.
    USER_CODE = 1
    # An option is unknown, or its value is missing.
    USAGE = 2
    # An argument, an environment variable or the machine's setup is invalid. Fix it before
    # retrying.
    CONFIGURATION = 90
    # The lighthouse did not answer in time.
    LIGHTHOUSE_UNREACHABLE = 91
    # This node left because of a signal or an exclusion. Training is not finished.
    DRAINED = 92
    # A restart would fail again. The last line of the log gives the cause.
    DO_NOT_RESTART = 93
    # This code is reserved, and no process exits with it.
    EVICTED = 94
    # The training thread hung. The stacks of all threads are on stderr.
    STUCK = 95
    # The storage of `es.MemoryCheckpointer(directory=...)` has kept failing. Try again later.
    STORAGE_UNAVAILABLE = 96

    @property
    def should_restart(self) -> bool:
        """Whether restarting may help after a process has exited with this code."""
        transient = ("LIGHTHOUSE_UNREACHABLE", "EVICTED", "STUCK", "STORAGE_UNAVAILABLE")
        return self.name in ("USER_CODE", *transient)
