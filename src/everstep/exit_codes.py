"""What the exit status of a process of ours says: docs/exit-codes.md has the same table."""

import enum


class ExitCode(enum.IntEnum):
    """Of `everstep` commands, and of workers that Everstep ends. 128+n: signal n ended it, as in a shell."""

    OK = 0  # done; or the group has left, as it was asked to
    # the script failed, for a reason of its own; or what the command was asked for is not so
    USER_CODE = 1
    USAGE = 2  # an option that does not exist, or lacks its value
    # an argument, a variable or the machine's set-up is wrong; starting again would not help
    CONFIGURATION = 90
    LIGHTHOUSE_UNREACHABLE = 91  # nothing answered at the lighthouse's address in time
    # this node was told to leave (SIGTERM, SIGUSR1) and has left; started again, the job goes on
    DRAINED = 92
    # what failed would fail again: a crash loop, no restarts left, a job that others have ended
    DO_NOT_RESTART = 93
    EVICTED = 94  # reserved; no process ends with it, since an evicted group joins again
    STUCK = 95  # the training thread stood still; every thread's stack is on stderr

    @property
    def should_restart(self) -> bool:
        """Say whether it may help to start a process again that has ended with this code."""
        return self.name in ("USER_CODE", "LIGHTHOUSE_UNREACHABLE", "EVICTED", "STUCK")
