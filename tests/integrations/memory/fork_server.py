"""Lets workers start without importing their trainer again, which would take most of a test's time.

    fork_server.py serve ADDRESS MODULE     imports MODULE, and forks for each worker
    fork_server.py work ADDRESS PLAN        is the agent's worker

The fork calls `MODULE.train()` with the worker's environment and output. They end together.
"""

import contextlib
import importlib
import json
import multiprocessing
import os
import signal
import socket
import sys
import threading
import traceback

from tests.support.proc import kill_own_group


def work(address, plan):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(f"\0{address}")
        socket.send_fds(server, [json.dumps([plan, dict(os.environ)]).encode()], [1, 2])
        if code := server.recv(1):
            sys.exit(code[0])
    signal.raise_signal(signal.SIGKILL)


def serve(address, name):
    module = importlib.import_module(name)
    # Otherwise each of a loader's workers would import the trainer, at each evaluation.
    multiprocessing.set_forkserver_preload([name])
    attempt = importlib.import_module("tests.integrations.memory.attempt")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"\0{address}")
        listener.listen()
        print("listening", flush=True)
        while True:
            with listener.accept()[0] as worker:
                if not os.fork():
                    run_for(worker, lambda plan: module.train(attempt.Attempt(plan)))


def run_for(worker, train):
    import torch

    # After a fork, torch replaces its thread pool at the next use, and aborts if two threads do that
    # at once.
    torch.set_num_threads(torch.get_num_threads())
    os.setpgrp()
    message, outputs, *_ = socket.recv_fds(worker, 1 << 20, 2)
    plan, environment = json.loads(message)
    os.environ.update(environment)
    for number, output in enumerate(outputs, 1):
        os.dup2(output, number)
    threading.Thread(target=end_with, args=(worker,)).start()
    code = 0
    try:
        train(json.loads(plan))
    except SystemExit as exit_:
        code = exit_.code or 0
    except BaseException:
        traceback.print_exc()
        code = 1
    sys.stdout.flush()
    with contextlib.suppress(BrokenPipeError):
        worker.send(bytes([code]))
    kill_own_group()


def end_with(worker):
    with contextlib.suppress(ConnectionResetError):
        worker.recv(1)
    kill_own_group()


if __name__ == "__main__":
    {"serve": serve, "work": work}[sys.argv[1]](*sys.argv[2:])
