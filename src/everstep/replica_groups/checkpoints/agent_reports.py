"""What a Checkpointer tells the agent: how the job's last save has ended.

A worker that `everstep run` has not started has no agent.
"""

import atexit
import logging

from everstep.logs import write_line
from everstep.monitor import agent_notes


def report_last_save(last_step: int, why_unsaved: str) -> str | None:
    """Tell the agent whether the job's last step is saved. If not, return a line for the user.

    After a failure `everstep run` exits with 1. Without an agent, the failure is printed when the
    process exits. Nothing is raised, since the script may still save its model after the manager
    ends.
    """
    if why_unsaved:
        return _report_unsaved(last_step, why_unsaved)
    # The save has succeeded, so withdraw any earlier report of a failure.
    agent_notes.note_unsaved("")
    atexit.unregister(_print_failure)
    agent_notes.note_saved(last_step)
    return None


def _report_unsaved(last_step: int, why: str) -> str:
    """Report the failure in place of any earlier one, and return the line for the user."""
    text = f"the job's last checkpoint, of step {last_step}, was not written: {why}"
    is_reported_by_agent = agent_notes.note_unsaved(text)
    atexit.unregister(_print_failure)
    if not is_reported_by_agent:
        atexit.register(_print_failure, text)
    return f"everstep: {text}"


def _print_failure(line: str) -> None:
    write_line(logging.ERROR, line)
