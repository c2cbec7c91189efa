"""Saves a test's script the seconds in which the fork server of its DataLoaders imports torch."""

import os

from tests.support import forked_interpreter


def prepare_loader_server() -> None:
    """Fork the process that will start this script's loader workers, as a standby does.

    Call it under the main guard, before the script starts a thread or makes a process group. In a
    `cold` test it does nothing, and the server is a new interpreter.
    """
    if not forked_interpreter.is_forked:
        return
    # Some `cold` tests run their script with an earlier release, which lacks this module.
    from everstep.launcher.ready_fork_server import ReadyForkServer

    server = ReadyForkServer.fork(os.environ)
    if server.is_this_process:
        server.serve()
    server.install(read_variables=())
