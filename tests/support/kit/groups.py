"""Runs a training script in several replica groups, with a lighthouse of their own."""

import contextlib
import dataclasses
import io
import os
import signal
import threading
import traceback
from multiprocessing.connection import wait

import torch
import torch.distributed as dist

import everstep as es
from tests.support.kit.forks import Forked

DEADLINE_S = 120.0
# Many processes on few cores may take long to start, and to be heard of.
PATIENT = {"heartbeat_timeout_s": 30.0, "join_timeout_s": DEADLINE_S}


class Crash(es.EverstepError):
    """A script raises this to die where it stands. Its group is then started again.

    It stands for a kill. Unlike an exception of the script's own, it makes no batch suspect.
    """


@dataclasses.dataclass(frozen=True, kw_only=True)
class Processes:
    """Makes each rank a process, with the environment that torchrun gives it.

    The script must be a function of a module. A group is also started again if a rank has killed
    itself with SIGKILL.
    """

    ranks: int = 1
    environment: dict[str, str] = dataclasses.field(default_factory=dict)
    # Each rank calls `init_process_group` before it makes its Manager.
    has_process_group: bool = False
    # Without a Manager the script gets None for it, and shows what torch alone does.
    has_manager: bool = True
    # A rank that raises has its traceback as its result, and the test continues.
    may_fail: bool = False


def run_groups(count, script, *arguments, on=None, lighthouse=None, **options):
    """Run `script(manager, group, *arguments)` in `count` groups, and return the results in order.

    Each group is a thread, unless `on` is a `Processes`. Then there is a result for each rank, and
    a `count` of 0 stands for one world without a lighthouse. es.Manager gets `options`.
    A test that runs the lighthouse itself gives its address as `lighthouse`.

    What a script raises is raised here. A group that has crashed has no result if the others finish
    before it is back.
    """
    with contextlib.ExitStack() as stack:
        if lighthouse is None:
            settings = es.LighthouseSettings(port=0, **(PATIENT if on else {}))
            lighthouse = stack.enter_context(es.Lighthouse.in_thread(settings)).address
        job = _Job(lighthouse, count, script, arguments, options)
        return _in_processes(job, on) if on else _in_threads(job)


@dataclasses.dataclass(frozen=True)
class _Job:
    lighthouse: str
    count: int
    script: object
    arguments: tuple
    options: dict


# ---- groups as threads


def _in_threads(job):
    results = {}
    errors = []
    place = {"lighthouse": job.lighthouse, "replica_groups": job.count}

    def run_group(group):
        has_crashed = False
        while not errors:
            try:
                with es.Manager(replica_group_id=group, **place, **job.options) as manager:
                    results[group] = job.script(manager, group, *job.arguments)
                return
            except Crash:
                has_crashed = True
            except BaseException as error:
                if not (has_crashed and isinstance(error, es.GroupDrained)):
                    errors.append(error)
                return

    threads = [
        threading.Thread(target=run_group, args=(group,), daemon=True) for group in range(job.count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    if errors:
        raise errors[0]
    assert not any(thread.is_alive() for thread in threads), "a group has not ended"
    return [results[group] for group in sorted(results)]


# ---- ranks as processes


@dataclasses.dataclass
class _Ending:
    """How a rank's script has ended. A rank that was killed sends none."""

    result: object = None
    traceback: str = ""
    has_raised: bool = False
    is_drained: bool = False


class _Start:
    """One start of the ranks of a group."""

    def __init__(self, job, on, group, stack):
        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        # A forked rank would have the variables with which its fork server was started.
        environment = {
            **os.environ,
            **on.environment,
            "WORLD_SIZE": str(on.ranks),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self._store.port),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
        }
        if job.count:
            environment |= {
                "EVERSTEP_LIGHTHOUSE": job.lighthouse,
                "REPLICA_GROUP_ID": str(group),
                "NUM_REPLICA_GROUPS": str(job.count),
            }
        stack.callback(self._close_store)
        self._ranks = [
            stack.enter_context(
                Forked(_run_rank, job, on, group, environment | {"RANK": str(rank)})
            )
            for rank in range(on.ranks)
        ]
        self._endings = {}
        self.was_killed = False

    def _close_store(self):
        self._store = None

    @property
    def open_pipes(self):
        return [rank.pipe for rank in self._ranks if rank not in self._endings]

    @property
    def endings(self):
        return [self._endings[rank] for rank in self._ranks]

    def assert_no_other_fault(self):
        """The ranks beside a killed one may end only because their group has failed."""
        for ending in self.endings:
            assert not ending.has_raised or "GroupFailed" in ending.traceback, ending.traceback

    def receive(self):
        """Take the endings that have come, and wait for their processes."""
        for rank in self._ranks:
            if rank in self._endings or not rank.pipe.poll():
                continue
            try:
                ending = torch.load(io.BytesIO(rank.pipe.recv_bytes()), weights_only=False)
                rank.process.join(DEADLINE_S)
            except EOFError, ConnectionResetError:
                rank.process.join(DEADLINE_S)
                ending = _Ending(traceback=f"a rank has ended with {rank.process.exitcode}")
                if rank.process.exitcode == -signal.SIGKILL:
                    self.was_killed = True
            self._endings[rank] = ending


def _in_processes(job, on):
    crashed = set()
    with contextlib.ExitStack() as stack:
        starts = [_Start(job, on, group, stack) for group in range(max(1, job.count))]
        while pipes := [pipe for start in starts for pipe in start.open_pipes]:
            assert wait(pipes, DEADLINE_S), "a group has not ended"
            for group, start in enumerate(starts):
                start.receive()
                if start.was_killed and not start.open_pipes:
                    start.assert_no_other_fault()
                    crashed.add(group)
                    starts[group] = _Start(job, on, group, stack)
    endings = [
        ending
        for group, start in enumerate(starts)
        for ending in start.endings
        if not (ending.is_drained and group in crashed)
    ]
    tracebacks = [ending.traceback for ending in endings if ending.traceback]
    assert on.may_fail or not tracebacks, "\n".join(tracebacks)
    return [ending.traceback or ending.result for ending in endings]


def _run_rank(job, on, group, environment, pipe):
    os.environ.clear()
    os.environ.update(environment)
    torch.set_num_threads(1)
    ending = _Ending()
    try:
        if on.has_process_group:
            dist.init_process_group("gloo")
        with es.Manager(**job.options) if on.has_manager else contextlib.nullcontext() as manager:
            try:
                ending.result = job.script(manager, group, *job.arguments)
            except Crash:
                os.kill(os.getpid(), signal.SIGKILL)
    except BaseException as error:
        ending.traceback = traceback.format_exc()
        ending.has_raised = True
        ending.is_drained = isinstance(error, es.GroupDrained)
    # A pipe would send tensors as shared memory, which ends with this process.
    packed = io.BytesIO()
    torch.save(ending, packed)
    pipe.send_bytes(packed.getvalue())
