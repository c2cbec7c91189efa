"""What a Checkpointer tells the agent: that a save is no hang, and how the last save has ended.

The *agent* is the process of `everstep run` that has started this worker. There may be none.
"""

import atexit
import contextlib
import sys
from collections.abc import Iterator

from everstep.monitor import agent_notes
from everstep.monitor.beats import here
from everstep.train.checkpoints.background import BackgroundSave

# The name under which the hang detection sees the time that the script spends on a save.
SECTION = "everstep:checkpoint"


@contextlib.contextmanager
def not_a_hang() -> Iterator[None]:
    """Tell the rank monitor that the block has its own timeout, and must not count as a hang."""
    # The rank monitor is the part of the agent that detects hangs. The object `here` reports this
    # process's progress to it. Normally the monitor learns a time limit for each *section* of the
    # code. A save has a timeout of its own, so no learned limit must apply to it.
    here.describe(SECTION, has_own_timeout=True)
    try:
        with here.section(SECTION):
            yield
    finally:
        # The monitor can also limit the time outside of all sections, counted from the end of the
        # last one. The end of this section must not start that clock.
        here.mark_unused((SECTION,))


def report_last_save(last_step: int, save: BackgroundSave | None) -> str | None:
    """Tell the agent whether the job's last step is saved. Return why it is not, or None.

    `save` is this process's latest save. It is None only if the last step is the one at which the
    job has resumed, whose checkpoint exists already.

    After a failure `everstep run` exits with 1. Without an agent, the failure is printed when the
    process exits. Nothing is raised, since the script may still save its model after the manager
    ends.
    """
    if save is not None:
        if save.failure:
            return _report_unsaved(last_step, save.failure)
        # The save has succeeded, so withdraw any earlier report of a failure.
        agent_notes.note_unsaved("")
        atexit.unregister(_print_failure)
    agent_notes.note_saved(last_step)
    return None


def _report_unsaved(last_step: int, why: str) -> str:
    """Report the failure in place of any earlier one, and return the line for the user."""
    text = f"the job's last checkpoint, of step {last_step}, was not written: {why}"
    failure = f"everstep: {text}"
    is_reported_by_agent = agent_notes.note_unsaved(text)
    atexit.unregister(_print_failure)
    if not is_reported_by_agent:
        atexit.register(_print_failure, failure)
    return failure


def _print_failure(line: str) -> None:
    sys.stderr.write(f"{line}\n")
