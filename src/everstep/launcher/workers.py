"""The workers of one attempt: their environment (torchrun's, and Everstep's), their start, their end.

A worker's death is told to the lighthouse at once, by the thread that saw it; that it has ended, with its exit status,
comes later, once the kernel has taken back its memory.
"""

import contextlib
import dataclasses
import functools
import itertools
import logging
import os
import secrets
import signal
import socket
import string
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from everstep.core.hangs.hang import Cleared, Finding, Suspected
from everstep.core.hangs.stacks import cut
from everstep.core.lighthouse.agents import worker_name
from everstep.core.rendezvous.node_messages import RankNews, RankReport, RoundInfo
from everstep.core.rendezvous.rendezvous_nodes import STACKS_CHARS_MAX, WAITING_MAX
from everstep.core.restarts.restart_policy import StartWorkers, Stop, WorkerGone
from everstep.launcher.death_watch import ExitStatus, WatchedProcess
from everstep.launcher.report import Failure, first_failure, log_end, read_error
from everstep.launcher.settings import JobSettings, RunAs
from everstep.launcher.starter import Launch, WorkerNotStarted
from everstep.launcher.worker_logs import AttemptLogs, WorkerFiles
from everstep.link.node import NodeClient
from everstep.monitor.events import ControlRequested, RankHung
from everstep.monitor.processes import stat
from everstep.settings.config import with_nccl_variables
from everstep.settings.worker_environment import Grouping

if TYPE_CHECKING:
    from everstep.launcher.agent import Agent

STDERR = 2
# What scripts read as the number of restarts that `--max-restarts auto` allows.
RESTARTS_UNLIMITED = 2**31 - 1
WORD_S = 0.2
LOGS_MAX = 16  # workers of one node whose output is shown at a time
EXIT_CODE_FIELD = 49  # of those after the name in /proc/PID/stat
# what a worker's Manager keeps in a file: steps committed, the last one, is it done?
STEPS = struct.Struct("<QQ?")

log = logging.getLogger("everstep.monitor")
_numbers = itertools.count()  # of workers, at the monitor


def common_environment(settings: JobSettings) -> dict[str, str]:
    """What all workers of this agent have in their environment."""
    environment = dict(settings.environment)
    environment |= {
        "TORCHELASTIC_SIGNALS_TO_HANDLE": ",".join(
            signal.Signals(n).name for n in settings.said.signals_to_handle
        ),
        "EVERSTEP_JOB_ID": settings.job_id,
    }
    environment.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    # a group is a worker, too
    if settings.node.local_world_size * len(settings.replica_groups or ("",)) > 1:
        environment.setdefault("OMP_NUM_THREADS", "1")
    if settings.token is not None and not environment.get("EVERSTEP_TOKEN_FILE"):
        environment["EVERSTEP_TOKEN"] = os.fsdecode(settings.token)
    if settings.has_automatic_groups:
        environment["EVERSTEP_GROUPING"] = Grouping.AUTOMATIC.value
    if settings.replica_groups_total:
        environment["NUM_REPLICA_GROUPS"] = str(settings.replica_groups_total)
    return environment


def shares_store(settings: JobSettings) -> bool:
    """Whether this node's agent hosts the workers' store. Else their rank 0 does: alone, or by torch's switch."""
    is_off = settings.environment.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0") == "1"
    return not is_off and settings.node.max_nodes * settings.node.local_world_size > 1


@dataclasses.dataclass(kw_only=True)
class _Worker:
    name: str  # on the links
    local_rank: int
    process: WatchedProcess
    files: WorkerFiles
    steps: Path
    number: int  # at the rank monitor
    died_at: float | None = None  # seconds since the epoch
    status: ExitStatus | None = None  # as far as it is known
    was_told: bool = False


class AttemptWorkers:
    """`start`, then `stop` as often as is wanted; `on_gone` tells of each worker's end, also of one that never began.

    A worker that has raised an exception is on its way out. Until `shutdown_timeout_s` have passed since then nobody
    signals it: it prints, flushes and cleans up. `start` and `stop` on one thread; `fence` and `vouch` on any.
    """

    def __init__(
        self, agent: "Agent", client: NodeClient, start: StartWorkers, round_: RoundInfo
    ) -> None:
        assert round_.workers is not None, "the lighthouse has numbered them"
        self._agent = agent
        self._client = client
        self._start = start
        self._round = round_
        self._ranks = round_.workers
        self._workers: dict[str, _Worker] = {}  # all that began, by name
        self.logs = AttemptLogs(
            agent.settings, agent.log_folder, start.group, start.restarts, self._ranks.base_rank
        )

    def start(self) -> None:
        watched = [
            *filter(None, map(self._start_one, range(self._agent.settings.node.local_world_size)))
        ]
        self.logs.started()
        # Not before all have begun: one that ends at once would have its siblings told to end while they start.
        for worker in watched:
            worker.process.watch(
                functools.partial(self._on_death, worker), functools.partial(self._on_exit, worker)
            )

    def stop(self, how: Stop, number: int = signal.SIGTERM) -> None:
        """Ask by signal `number`, or kill."""
        for worker in self._running():
            if how is Stop.KILL:
                worker.process.signal_group(signal.SIGKILL)
            elif not os.path.exists(worker.files.error_file):
                worker.was_told = True
                # A program, a shell say, may not hand it on. A script has its DataLoader's processes in its group,
                # and would fail if they ended before it.
                is_program = self._agent.settings.run_as is RunAs.COMMAND
                (worker.process.signal_group if is_program else worker.process.signal)(number)
                worker.process.signal_group(signal.SIGCONT)  # one that is stopped would not hear it

    def _running(self) -> list[_Worker]:
        return [worker for worker in [*self._workers.values()] if not worker.process.is_reaped]

    def fence(self, name: str) -> None:
        """The others went on without this worker: end it, if it is one of these."""
        worker = self._workers.get(name)
        # it has been told as well, and may say that it cleans up after an exception
        if worker is not None:
            log.debug("worker fenced worker=%s: the others went on without it", name)
            _later(WORD_S, self._end_left_out, worker)

    def _end_left_out(self, worker: _Worker) -> None:
        if self._agent.monitor.restarts_itself(worker.number):
            return
        if os.path.exists(worker.files.error_file):
            _later(
                self._agent.settings.shutdown_timeout_s, worker.process.signal_group, signal.SIGKILL
            )
        else:
            worker.process.why_ended = "it did not answer, and the others went on without it"
            worker.process.signal_group(signal.SIGKILL)

    def vouch(self, name: str) -> str:
        worker = self._workers.get(name)
        return worker.process.state() if worker is not None else ""

    def log_ends(self) -> str:
        """What each running worker has written last. Any thread; reads files."""
        return (
            "\n\n".join(map(self._log_end, self._running()[:LOGS_MAX]))
            or "no worker of this group runs here now"
        )

    def _log_end(self, worker: _Worker) -> str:
        """Of what passes through this agent; else of the file that it and its workers were started with."""
        ends = [(stream.goes_to, stream.end()) for stream in worker.files.streams]
        files = dict.fromkeys(
            os.path.realpath(f"/proc/{worker.process.pid}/fd/{number}") for number in (1, 2)
        )
        said = [
            f"{where}:\n{end}"
            for where, end in [*ends, *zip(files, map(log_end, files), strict=True)]
            if end
        ]
        hint = "it has written nothing, or to a pipe of the agent's: `everstep run --tee 3` shows that here, too"
        return "\n\n".join(
            [f"== {self._name(worker.local_rank)} on {socket.gethostname()}", *(said or [hint])]
        )

    # ---- starting

    def _start_one(self, local_rank: int) -> _Worker | None:
        settings, monitor = self._agent.settings, self._agent.monitor
        files = self.logs.files(local_rank)
        token, number = secrets.token_hex(8), next(_numbers)
        steps = self._agent.scratch / f"steps-{token}"
        environment = self._environment(local_rank)
        environment |= monitor.environment(number) | {
            "TORCHELASTIC_ERROR_FILE": files.error_file,
            "EVERSTEP_WORKER": token,
            "EVERSTEP_STEPS_FILE": str(steps),
            "EVERSTEP_AGENT_FOLDER": str(self._agent.scratch),
        }
        # Each file of a log has its own traceback.
        if settings.has_automatic_restarts and not files.log:
            environment["EVERSTEP_SHOW_ONCE"] = "1"
        # without it, restarts are counted as if no step had been made
        with contextlib.suppress(OSError):
            steps.touch()
        launch = Launch(
            run_as=settings.run_as,
            target=settings.said.script,
            args=tuple(
                string.Template(arg).safe_substitute(local_rank=self._place_on_node(local_rank))
                for arg in settings.said.script_args
            ),
            environment=environment,
            cwd=os.getcwd(),
            stdout=files.stdout,
            stderr=files.stderr,
            cpus=self._cpus(local_rank),
        )
        try:
            process = self._agent.starter.start(launch)
        except WorkerNotStarted as error:
            monitor.remove_rank(number)
            group, rank = self._start.group, self._ranks.base_rank + local_rank
            failure = Failure(
                group=group, rank=rank, local_rank=local_rank, at=time.time(), detail=str(error)
            )
            self._tell_gone(local_rank, failure.status, failure, failure)
            return None
        stderr, name = STDERR if files.stderr is None else files.stderr, self._name(local_rank)
        tell = functools.partial(self._hear, name)
        monitor.add_rank(number, process, tell, stderr, name)
        on_links = worker_name(token, process.pid)
        worker = _Worker(
            name=on_links,
            local_rank=local_rank,
            process=process,
            files=files,
            steps=steps,
            number=number,
        )
        self._workers[on_links] = worker
        self._client.worker_started(on_links)
        return worker

    def _place_on_node(self, local_rank: int) -> int:
        """Return its LOCAL_RANK. In automatic groups that is the one which torchrun would give."""
        settings = self._agent.settings
        if settings.has_automatic_groups and len(settings.replica_groups) > 1:
            return settings.replica_groups.index(self._start.group)
        return local_rank

    def _cpus(self, local_rank: int) -> frozenset[int]:
        settings, cpus = self._agent.settings, self._agent.cpus
        local_rank = self._place_on_node(local_rank)
        first = (
            settings.replica_groups.index(self._start.group) * len(settings.devices[0])
            if settings.devices
            else 0
        )
        return cpus[first + local_rank] if first + local_rank < len(cpus) else frozenset()

    def _name(self, local_rank: int) -> str:
        group = f" of group {self._start.group}" if self._start.group else ""
        return f"rank {self._ranks.base_rank + local_rank}{group}"

    def _environment(self, local_rank: int) -> dict[str, str]:
        """All but what names this very start of it. `settings.environment` is the common one."""
        settings, ranks = self._agent.settings, self._ranks
        host, _, port = self._round.store.rpartition(":")
        place = self._place_on_node(local_rank)
        restarts_max = (
            RESTARTS_UNLIMITED if settings.has_automatic_restarts else settings.node.max_restarts
        )
        environment = dict(settings.environment) | {
            "LOCAL_RANK": str(place),
            "RANK": str(ranks.base_rank + local_rank),
            "GROUP_RANK": str(self._round.rank),
            "ROLE_RANK": str(ranks.base_role_rank + local_rank),
            "ROLE_NAME": settings.node.role,
            "LOCAL_WORLD_SIZE": str(settings.node.local_world_size),
            "WORLD_SIZE": str(ranks.world_size),
            "GROUP_WORLD_SIZE": str(self._round.size),
            "ROLE_WORLD_SIZE": str(ranks.role_world_size),
            "MASTER_ADDR": host.strip("[]"),
            "MASTER_PORT": port,
            "TORCHELASTIC_RESTART_COUNT": str(self._start.restarts),
            "TORCHELASTIC_MAX_RESTARTS": str(restarts_max),
            "TORCHELASTIC_RUN_ID": settings.job_id,
            "TORCHELASTIC_USE_AGENT_STORE": str(shares_store(settings)),
        }
        # other worlds train alone, unless the user's environment names a lighthouse
        if group := self._start.group:
            environment = with_nccl_variables(environment) | {
                "EVERSTEP_LIGHTHOUSE": self._agent.lighthouse,
                "REPLICA_GROUP_ID": group,
            }
        elif ranks.world_size > 1:
            environment["EVERSTEP_GROUPING"] = Grouping.WORLD.value
        visible = environment.get("CUDA_VISIBLE_DEVICES", "")
        devices = tuple(name.strip() for name in visible.split(",")) if visible else ()
        if settings.devices:
            devices = settings.devices[settings.replica_groups.index(group)]
        if settings.said.virtual_local_rank:
            environment["LOCAL_RANK"] = "0"
            environment["CUDA_VISIBLE_DEVICES"] = (
                devices[place] if place < len(devices) else str(place)
            )
        elif devices:
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(devices)
        return environment

    def _hear(self, name: str, event: Finding) -> None:
        """On the monitor's thread. `name`: "rank 1 of group 0"."""
        report = functools.partial(RankReport, rank=name, detail=event.detail)
        match event:
            case Suspected(clock=clock):
                log.warning("%s may hang: %s", name, event.detail)
                age_s = time.monotonic() - clock.since
                self._client.report(
                    report(news=RankNews.SUSPECTED, section=clock.section, age_s=age_s)
                )
            case Cleared():
                log.info("%s: %s", name, event.detail)
                self._client.report(report(news=RankNews.CLEARED))
            case RankHung(clock=clock):
                log.debug("%s %s; it is ended by signal %d", name, event.cause, event.signal)
                hung = report(
                    news=RankNews.HUNG,
                    section=clock.section,
                    age_s=time.monotonic() - clock.since,
                    culprit=event.names[event.culprit] if event.culprit is not None else "",
                    waiting=tuple(event.names[rank] for rank, _ in event.waiting[:WAITING_MAX]),
                    stacks=cut(event.stacks.get(event.rank, ""), STACKS_CHARS_MAX),
                )
                self._client.report(hung)
            case ControlRequested(action=action):
                log.warning("%s asks for %s: %s", name, action.name, event.detail)
                self._agent.on_request(action, f"{name} asks for {action.name}: {event.detail}")

    # ---- ending, on the threads that watch

    def _on_death(self, worker: _Worker, at: float) -> None:
        worker.status = dying_status(worker.process.pid)
        worker.died_at = time.time() - (time.monotonic() - at)
        is_clean = worker.status.is_clean
        self._client.worker_ended(worker.name, self._failure_of(worker).cause, is_clean=is_clean)

    def _on_exit(self, worker: _Worker, status: ExitStatus) -> None:
        self._agent.monitor.remove_rank(worker.number)
        worker.status = status
        failure, root = None, None
        if not status.is_clean:
            failure = self._failure_of(worker)
            # Others may have failed before it, and clean up still.
            root = first_failure(
                [self._failure_of(other) for other in self._workers.values() if _has_failed(other)]
            )
        self._tell_gone(worker.local_rank, status, failure, root, **_progress_in(worker.steps))

    def _tell_gone(
        self,
        local_rank: int,
        status: ExitStatus,
        failure: Failure | None,
        root: Failure | None,
        **progress: Any,
    ) -> None:
        rank = f"rank {root.rank}: " if root is not None and self._ranks.world_size > 1 else ""
        gone = WorkerGone(
            group=self._start.group,
            attempt=self._start.attempt,
            local_rank=local_rank,
            code=status.code,
            signal=status.signal,
            detail=f"{rank}{root.cause}, {socket.gethostname()}" if root is not None else "",
            would_fail_again=root is not None and root.would_fail_again,
            raised=root.cause if root is not None and root.is_of_the_script else "",
            **progress,
        )
        self._agent.on_gone(gone, failure)

    def _failure_of(self, worker: _Worker) -> Failure:
        return Failure(
            group=self._start.group,
            rank=self._ranks.base_rank + worker.local_rank,
            local_rank=worker.local_rank,
            pid=worker.process.pid,
            status=worker.status or ExitStatus(),
            at=worker.died_at or time.time(),
            raised=read_error(worker.files.error_file),
            files=worker.files,
            detail=worker.process.why_ended,
            was_told=worker.was_told,
        )


def _later(after_s: float, call: Callable[..., None], argument: object) -> None:
    timer = threading.Timer(after_s, call, (argument,))
    timer.daemon = True
    timer.start()


def _has_failed(worker: _Worker) -> bool:
    is_clean = worker.status is not None and worker.status.is_clean
    return not is_clean and (worker.status is not None or os.path.exists(worker.files.error_file))


def dying_status(pid: int) -> ExitStatus:
    """What a process that is ending will be reaped with, as far as the system shows it already."""
    fields = stat(f"/proc/{pid}/stat")
    if not fields:
        return ExitStatus()
    status = int(fields[EXIT_CODE_FIELD])
    number = status & 0x7F
    return ExitStatus(signal=number) if number else ExitStatus(code=status >> 8)


def _progress_in(path: Path) -> dict[str, Any]:
    """What the worker's Manager has written, if there was one."""
    try:
        steps, reached, is_done = STEPS.unpack(path.read_bytes())
        return {"steps": steps, "reached": reached, "is_done": is_done}
    except (OSError, struct.error):
        return {}
