"""Waits for the checkpoints that the script is writing in the background, as with `dcp.async_save`.

An in-memory checkpoint is committed only after those saves. A resume from it would not repeat the
step that began them, so a failure would leave their files incomplete.

torch keeps no list of pending saves, and has no hook. But for each, a thread of this process stays
within torch's checkpoint code until the files are complete, even if another process writes them. So
this file looks at the threads' stacks.
"""

import sys
import threading
import time
import traceback

from everstep.core.status.conditions import ConditionKind
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers

POLL_S = 0.1
WARN_AFTER_S = 300.0
# These are the modules and names of the functions that return when a save is complete.
_SAVING_FUNCTIONS = {
    ("torch.distributed.checkpoint._async_thread_executor", "save_wrapper"),
    ("torch.distributed.checkpoint._async_process_executor", "_execute_save_impl"),
    ("torch.distributed.checkpoint.state_dict_saver", "save"),
    ("torch.serialization", "save"),
    # torchtitan uses this library.
    ("torch_checkpointing.checkpoint_process", "_write"),
}
_SLOW = (
    "no in-memory checkpoint is committed while the script's asynchronous save is pending, which "
    "has now taken over five minutes"
)


def wait_for_script_saves(agent: AgentClient, peers: Peers, training_thread: int) -> None:
    """Return when the saves that are pending on any rank have ended. All ranks call this."""
    warn_at = time.monotonic() + WARN_AFTER_S
    pending = _pending_saves(training_thread)
    while peers.all_reduce(bool(pending), max):
        time.sleep(POLL_S)
        pending &= _pending_saves(training_thread)
        if time.monotonic() > warn_at:
            warn_at += WARN_AFTER_S
            agent.open_condition(ConditionKind.SAVES_SLOW, _SLOW)


def _pending_saves(training_thread: int) -> set[tuple[threading.Thread | None, int]]:
    threads = {thread.ident: thread for thread in threading.enumerate()}
    stacks = sys._current_frames()
    # A save on the training thread has begun after the checkpoint's step.
    stacks.pop(training_thread, None)
    # This function's own frame would form a cycle, which keeps the others' tensors alive.
    del stacks[threading.get_ident()]
    return {
        (threads.get(ident), id(frame))
        for ident, innermost in stacks.items()
        for frame, _ in traceback.walk_stack(innermost)
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) in _SAVING_FUNCTIONS
    }
