"""The exit codes of Everstep's processes. The table in docs/reference/command-line.md is made from them."""

import enum


class ExitCode(enum.IntEnum):
    """The exit codes of `everstep` commands, and of workers that Everstep ends.

    As in a shell, 128+n means that signal n ended the process.
    """

    # The job is done, or the group has left on request.
    OK = 0
    # The script failed, or the command could not do what was asked.
    USER_CODE = 1
    # An option does not exist, or lacks its value.
    USAGE = 2
    # An argument, a variable or the machine's setup is wrong. Correct it before you start again.
    CONFIGURATION = 90
    # Nothing answered at the lighthouse's address in time.
    LIGHTHOUSE_UNREACHABLE = 91
    # This node has left after a signal or an exclusion. The training is not finished.
    DRAINED = 92
    # A restart would fail again. Fix the cause that the last line of the log names.
    DO_NOT_RESTART = 93
    # This code is reserved, and no process exits with it.
    EVICTED = 94
    # The training thread hung. The stacks of all threads are on stderr.
    STUCK = 95

    @property
    def should_restart(self) -> bool:
        """Whether restarting may help after a process has exited with this code."""
        return self.name in ("USER_CODE", "LIGHTHOUSE_UNREACHABLE", "EVICTED", "STUCK")
