"""`everstep run` in a process from tests.support.kit.forks, with forked workers and an optional bug."""

import os
import sys
import tempfile

from everstep import cli
from tests.support.fork_server import fork_own_subprocesses


def run(folder, log, environment, arguments, sabotage, pipe):
    """Become the agent, in a process from tests.support.kit.forks. Send the exit code at the end."""
    os.chdir(folder)
    os.setsid()
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(environment)
    tempfile.tempdir = None
    if sabotage is not None:
        sabotage()
    fork_own_subprocesses()
    sys.argv = ["everstep", "run", "--no-standby", *arguments]
    try:
        code = cli.main()
    except SystemExit as exited:
        code = exited.code
    pipe.send(int(code or 0))
