"""Runs a function in every rank of some replica groups, with the environment that torchrun gives.

The processes are forked from one that has imported torch, so that sixteen start in a second.
"""

import contextlib
import multiprocessing
import os
import traceback
from pathlib import Path

import torch
from torch.distributed import TCPStore

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings

DEADLINE_S = 120.0

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["tests.train.preloaded"])


class Ranks:
    """`groups` 0 is one world without a lighthouse. Each rank leaves its result in `folder`."""

    def __init__(self, folder: Path, groups: int, ranks: int):
        self.folder = folder
        self._groups = groups
        self._ranks = ranks
        self._processes = {}
        self._stack = contextlib.ExitStack()
        self._stores = []

    def __enter__(self):
        settings = LighthouseSettings(port=0, heartbeat_timeout_s=30.0, join_timeout_s=DEADLINE_S)
        self._lighthouse = self._stack.enter_context(Lighthouse.in_thread(settings))
        return self

    def __exit__(self, *_):
        for processes in self._processes.values():
            for process in processes:
                process.kill()
                process.join()
        self._stores.clear()
        self._stack.close()

    def start(self, group, train, *arguments, **environment):
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._stores.append(store)
        environment |= {
            "WORLD_SIZE": str(self._ranks),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(store.port),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
        }
        if self._groups:
            environment |= {
                "EVERSTEP_LIGHTHOUSE": self._lighthouse.address,
                "REPLICA_GROUP_ID": str(group),
                "NUM_REPLICA_GROUPS": str(self._groups),
            }
        self._processes[group] = []
        for rank in range(self._ranks):
            place = environment | {"RANK": str(rank)}
            work = (place, self._result_file(group, rank), train, arguments)
            self._processes[group].append(_context.Process(target=_run_rank, args=work))
            self._processes[group][-1].start()

    def wait(self, group):
        """Return what the group's ranks have returned, or the tracebacks of what they raised."""
        for process in self._processes[group]:
            process.join(DEADLINE_S)
            assert process.exitcode is not None, f"a rank of group {group} has not ended"
        files = [self._result_file(group, rank) for rank in range(self._ranks)]
        return [torch.load(file) if file.exists() else None for file in files]

    def _result_file(self, group, rank):
        return self.folder / f"result-{group}-{rank}.pt"


def run_ranks(folder, groups, ranks, train, *arguments, **environment):
    """Return the results of `train(*arguments)` on all ranks, those of group 0 first."""
    with Ranks(folder, groups, ranks) as job:
        for group in range(max(1, groups)):
            job.start(group, train, *arguments, **environment)
        return [result for group in range(max(1, groups)) for result in job.wait(group)]


def _run_rank(environment, result_file, train, arguments):
    os.environ.update(environment)
    torch.set_num_threads(1)
    result_file.unlink(missing_ok=True)
    try:
        result = train(*arguments)
    except BaseException:
        result = traceback.format_exc()
    torch.save(result, result_file)


def assert_same_bits(states):
    for state in states:
        assert not isinstance(state, str), state
        torch.testing.assert_close(state, states[0], rtol=0.0, atol=0.0)
