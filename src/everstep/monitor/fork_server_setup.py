"""Importing this makes a rank's fork server live exactly as long as the rank (fork_server.py).

A scheduler may send a stop signal to every process. If that ended the server, a DataLoader would
take its workers for dead, and the rank could not finish the step after which it saves.

After a rank's death, the server waits for the workers to end, and they wait for the server. So the
kernel tells the server. It also does so if only the thread that started the server has ended, which
is why that signal is not SIGKILL. The workers die with the server, even if they are stuck.
"""

import os
import signal

from everstep.monitor.page import show_stacks_on_request
from everstep.monitor.parent_death import die_if_orphaned, signal_at_parents_end
from everstep.monitor.stop_signals import has_default_action, stop_signals


def _set_up() -> None:
    rank, server = os.getppid(), os.getpid()
    # The server ignores SIGINT by itself.
    numbers = {*filter(has_default_action, stop_signals() - {signal.SIGINT}), signal.SIGTERM}
    replaced = {it: signal.signal(it, lambda *_: die_if_orphaned(rank)) for it in numbers}
    signal_at_parents_end(rank, signal.SIGTERM)

    def set_up_child() -> None:
        # The children of that child call this too.
        if replaced:
            signal_at_parents_end(server)
        while replaced:
            signal.signal(*replaced.popitem())

    os.register_at_fork(after_in_child=set_up_child)
    # The server's children inherit this handler, so the report of a hang shows their stacks.
    show_stacks_on_request()


_set_up()
