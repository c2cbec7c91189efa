"""Tells the processes of a job which signals stop their agent.

A scheduler may send such a signal to every process, and those that the last save needs must survive
it. launcher/agent_signals.py has the agent's side.
"""

import signal

from everstep.monitor.processes import has_signal
from everstep.settings.worker_environment import agent_signal_names


def stop_signals() -> set[signal.Signals]:
    """Return those of `--signals-to-handle`, with SIGTERM and SIGUSR1."""
    known = signal.Signals.__members__
    named = {known[name] for name in agent_signal_names() if name in known}
    return named | {signal.SIGTERM, signal.SIGUSR1}


def has_default_action(number: int) -> bool:
    """Return whether neither the script nor a library handles or ignores the signal."""
    handler = signal.getsignal(number)
    if handler is signal.default_int_handler:
        return True
    # Python does not know of a handler that is written in C, such as that of `faulthandler`.
    return handler is signal.SIG_DFL and not has_signal("/proc/self/status", "SigCgt", number)
