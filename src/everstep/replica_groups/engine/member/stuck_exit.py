"""Ends this process when its training thread has been stuck for too long.

The MemberRuntime calls this when the member's state machine returns the effect Exit (runtime.py).
The training thread cannot be asked to end, so the process exits from another thread.
"""

import faulthandler
import logging
import os
import sys
import threading

from everstep.exit_codes import ExitCode
from everstep.logs import write_line
from everstep.monitor.error_file import handled_error, write_hang
from everstep.monitor.script_line import script_line
from everstep.net.threads import call_later
from everstep.running_function import fail_function

# When the lighthouse ends a stuck process, a script that is handling an exception gets this long
# to clean up.
CLEANUP_GRACE_S = 30.0
# Any other stuck process prints its stacks and exits. Printing blocks if nobody reads stderr, so
# the process exits after this time at the latest.
STUCK_EXIT_TIMEOUT_S = 3.0


def end_stuck_script(reason: str, followers_place: str = "") -> None:
    """End a process whose training thread is stuck: print all stacks, tell the agent, and exit.

    This runs on the link's thread. If it is a follower that is stuck, the caller gives its line.
    """
    if fail_function(reason):
        # The script runs in a restartable function, which is ended and called again instead.
        return
    if handled_error() is not None:
        # The script is handling an exception, and may just be cleaning up.
        call_later(CLEANUP_GRACE_S, os._exit, ExitCode.STUCK)
        return
    # The timer ends the process even if one of the writes below blocks.
    call_later(STUCK_EXIT_TIMEOUT_S, os._exit, ExitCode.STUCK)
    place = followers_place or script_line(threading.main_thread()) or "the script"
    write_line(logging.ERROR, f"{place}: {reason}. This process is exiting. Thread stacks:")
    faulthandler.dump_traceback(sys.__stderr__ or 2, all_threads=True)
    # This comes last, because it reads the script's source, perhaps from a file system that hangs.
    write_hang(f"another rank at {place}: {reason}" if followers_place else reason)
    os._exit(ExitCode.STUCK)
