"""`everstep run` in which a worker starts within milliseconds, since torch is imported already.

A thousand jobs would otherwise spend hours on that import. Only the start of an interpreter is
replaced: a *nursery* process forks it, and the kernel hands it to the agent as its own child. All of
Everstep runs as it is, from the command line to the worker's first code.
"""

import atexit
import ctypes
import importlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import types

from everstep import cli
from everstep.launcher import script
from everstep.launcher.workers.interpreter import BOOTSTRAP_CODE
from tests.support.waiting import wait_until

PR_SET_CHILD_SUBREAPER = 36

for name in ("launcher.run", "train.init_process_group", "train.checkpointer", "train.sampler"):
    importlib.import_module(f"everstep.{name}")


def run(folder, log, environment, arguments, sabotage, pipe):
    """Become the agent, in a process from tests.kit.forks. Send the exit code at the end."""
    os.chdir(folder)
    os.setsid()
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(environment)
    tempfile.tempdir = None
    if sabotage is not None:
        sabotage()
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    ours, nurserys = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    agent = os.getpid()
    if os.fork() == 0:
        ours.close()
        pipe.close()
        _serve(nurserys, agent)
    nurserys.close()
    popen = subprocess.Popen

    def fork_or_popen(command, **options):
        if BOOTSTRAP_CODE not in command:
            return popen(command, **options)
        descriptors = [options["stdin"], options["stdout"], options["stderr"], *options["pass_fds"]]
        socket.send_fds(ours, [json.dumps(command[-4:]).encode()], descriptors)
        return types.SimpleNamespace(pid=int(ours.recv(32)))

    subprocess.Popen = fork_or_popen
    sys.argv = ["everstep", "run", "--no-standby", *arguments]
    try:
        code = cli.main()
    except SystemExit as exited:
        code = exited.code
    pipe.send(int(code or 0))


def _serve(requests, agent):
    while True:
        arguments, descriptors, _, _ = socket.recv_fds(requests, 1 << 16, 4)
        if not arguments:
            os._exit(0)
        if (parent := os.fork()) == 0:
            if (worker := os.fork()) == 0:
                requests.close()
                _become_worker(json.loads(arguments), descriptors, agent)
            requests.send(str(worker).encode())
            os._exit(0)
        os.waitpid(parent, 0)
        for descriptor in descriptors:
            os.close(descriptor)


def _become_worker(arguments, descriptors, agent):
    """Do what the interpreter does before and after its program."""
    os.setsid()
    wait_until(lambda: os.getppid() == agent, every_s=0.001)
    *streams, channel = descriptors
    for stream in streams:
        os.close(stream)
    sys.argv = ["-c", str(channel), *arguments]
    atexit._clear()
    code = 0
    try:
        script.main()
    except SystemExit as exited:
        code = exited.code or 0
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else 1)
