"""Ends a Manager that has no `with` block, when its process exits.

A clean exit counts as the end of the training. That also ends the groups that have rejoined, whose
scripts may count their steps from 0 again (core/lighthouse/state/ending.py). But to an exit
handler, `sys.exit(1)` looks like a clean exit. Only `everstep run` sees the difference, and records
it in SCRIPT_END.
"""

import atexit
import os
import threading

from everstep.errors import EverstepError, GroupDrained, JobRefused
from everstep.monitor import saves
from everstep.monitor.error_file import exit_at_once, is_failure
from everstep.monitor.script_end import SCRIPT_END
from everstep.replica_groups.engine.engine import Engine

_END_UNKNOWN = (
    "this process is exiting, and it is not known whether its training has finished. A group that "
    "rejoined after a failure will keep training if its loop has its own step counter. Start the "
    "script with `everstep run`, or use `with es.Manager()`; under accelerate, call "
    "accelerator.end_training()"
)


def leave_at_exit(engine: Engine) -> None:
    """Have the engine leave the job when this process exits."""
    is_on_main_thread = threading.current_thread() is threading.main_thread()
    pid = os.getpid()

    @atexit.register
    def leave() -> None:
        try:
            _leave(engine, pid, is_on_main_thread=is_on_main_thread)
        except JobRefused as refusal:
            # Python ignores an exit handler's exception, and would exit with code 0.
            exit_at_once(refusal, refusal.exit_code)


def was_asked_to_end(engine: Engine) -> bool:
    """Return whether a clean end may be early: a script may catch GroupDrained, or the signal."""
    return engine.participant.session.runtime.view().is_departing or saves.has_agent_signalled()


def _leave(engine: Engine, pid: int, *, is_on_main_thread: bool) -> None:
    # A forked child inherits the exit handlers, but is not a member.
    if os.getpid() != pid or not engine.participant.is_running:
        return
    error = SCRIPT_END.error
    is_own_exit = isinstance(error, SystemExit) and not isinstance(error, EverstepError)
    if error is not None and is_failure(error) and is_own_exit:
        # A script may exit with 99 to be requeued. It has not finished, but relies on the last
        # checkpoint, which an error would prevent.
        engine.end(None)
        return
    if error is not None and (is_failure(error) or isinstance(error, GroupDrained)):
        engine.end(error)
        return
    session = engine.participant.session
    # The script's end says nothing of a training on another thread, which may have failed.
    is_known = SCRIPT_END.is_known and is_on_main_thread
    may_be_early = was_asked_to_end(engine)
    may_leave_rejoined_behind = session.stepper.has_rejoined_members and not may_be_early
    if not is_known and may_leave_rejoined_behind and engine.participant.is_main():
        session.runtime.log.warning(_END_UNKNOWN)
    engine.end(None, has_finished=is_known and not may_be_early)
