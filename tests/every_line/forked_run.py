"""`everstep run` in which a process starts within milliseconds, since torch is imported already.

A thousand jobs would otherwise spend hours on that import. Only the start of an interpreter is
replaced: a *nursery* process forks it, and the kernel hands it to the agent as its own child. All of
Everstep runs as it is, from the command line to the worker's first code.
"""

import atexit
import ctypes
import importlib
import json
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import warnings

from everstep import cli
from everstep.launcher import script
from everstep.launcher.workers.interpreter import BOOTSTRAP_CODE
from tests.support.waiting import wait_until

PR_SET_CHILD_SUBREAPER = 36
WITH_TORCH = (["-m", "everstep.launcher.workers.store_host"], ["-m", "everstep.engine.final_state"])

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
    subprocess.Popen = _popen_that_asks(ours)
    sys.argv = ["everstep", "run", "--no-standby", *arguments]
    try:
        code = cli.main()
    except SystemExit as exited:
        code = exited.code
    pipe.send(int(code or 0))


def _popen_that_asks(nursery):
    """Return a Popen for which the nursery forks the workers, and Everstep's other programs."""
    lock = threading.Lock()

    class Popen(subprocess.Popen):
        def _execute_child(self, command, *options):
            if BOOTSTRAP_CODE not in command and command[1:3] not in WITH_TORCH:
                return super()._execute_child(command, *options)
            passed, pipes = options[3], options[9:15]
            streams = [it if it >= 0 else n for n, it in enumerate((pipes[0], *pipes[3::2]))]
            with lock:
                socket.send_fds(nursery, [json.dumps(command).encode()], [*streams, *passed])
                self.pid = int(nursery.recv(32))
                # Only now is the process our child.
                nursery.recv(32)
            self._child_created = True
            return self._close_pipe_fds(*pipes)

    return Popen


def _serve(requests, agent):
    while True:
        command, descriptors, _, _ = socket.recv_fds(requests, 1 << 16, 4)
        if not command:
            os._exit(0)
        if (parent := os.fork()) == 0:
            if (child := os.fork()) == 0:
                requests.close()
                _become(json.loads(command), descriptors, agent)
            requests.send(str(child).encode())
            os._exit(0)
        os.waitpid(parent, 0)
        for descriptor in descriptors:
            os.close(descriptor)
        requests.send(b"handed over")


def _become(command, descriptors, agent):
    """Do what the interpreter does before and after its program."""
    os.setsid()
    wait_until(lambda: os.getppid() == agent, every_s=0.001)
    is_worker = BOOTSTRAP_CODE in command
    for number, stream in enumerate(descriptors[:3]):
        # A worker writes straight into the trial's log.
        if not is_worker:
            os.dup2(stream, number)
        os.close(stream)
    sys.argv = ["-c", str(descriptors[3]), *command[-4:]] if is_worker else command[2:]
    warnings.filterwarnings("ignore", ".* found in sys.modules")
    atexit._clear()
    code = 0
    try:
        if is_worker:
            script.main()
        else:
            runpy.run_module(command[2], run_name="__main__")
    except SystemExit as exited:
        code = exited.code or 0
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else 1)
