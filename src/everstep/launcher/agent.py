"""The agent: one process per node that places, starts, watches and starts again the workers of this node.

The machine of restart_policy.py decides; this file is its shell. One loop on the calling thread performs its
actions, in order, and hands it events, which come from the threads that watch workers, from those that wait for
rounds, and from signals. Nothing is polled. Each group of this node has a link to the lighthouse of its own. Without
the lighthouse everything goes on; the links connect again by themselves.
"""

import collections
import contextlib
import dataclasses
import functools
import logging
import math
import os
import queue
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

from everstep.core.rendezvous.node_messages import ExcludeNode, Incident, WorkersFailed
from everstep.core.rendezvous.rounds import ASKS_FOR_NEXT
from everstep.core.restarts.restart_policy import (
    CLOSED_BY,
    CODE_DO_NOT_RESTART,
    CODE_DRAINED,
    CODE_OK,
    BudgetPolicy,
    Closed,
    CloseGroup,
    DrainAsked,
    Exit,
    GroupEnded,
    JobFinished,
    JobGoesOn,
    JoinNext,
    Report,
    RestartAction,
    RestartConfig,
    RestartMachine,
    RoundOver,
    StartWorkers,
    Stop,
    StopWorkers,
    TellFailure,
    TellHealth,
    WorkerGone,
    closing_reason,
)
from everstep.errors import ConfigError, RendezvousEnded
from everstep.launcher import automatic_groups
from everstep.launcher.embedded import (
    lighthouse_of,
    url_for_workers,
    wait_for_other_nodes,
    with_token,
)
from everstep.launcher.group_rendezvous import Event, GroupRendezvous, NeededIn
from everstep.launcher.machine import cpus_near_gpus, cuda_devices, torch_accelerator
from everstep.launcher.node_health import NodeHealth, quick
from everstep.launcher.option_table import OPTIONS
from everstep.launcher.report import (
    CODE_USAGE,
    Failure,
    failure_table,
    first_failure,
    hand_on_error_file,
    last_words,
)
from everstep.launcher.settings import JobSettings, RunAs
from everstep.launcher.starter import Standbys, Starter
from everstep.launcher.store_host import StoreHost
from everstep.launcher.worker_logs import make_log_folder
from everstep.launcher.workers import AttemptWorkers, common_environment, shares_store
from everstep.lighthouse.app import Lighthouse
from everstep.link.auth import Credentials
from everstep.link.dial import LinkTarget
from everstep.link.seat import SeatClient
from everstep.monitor import agent_notes
from everstep.monitor.events import WorkloadAction
from everstep.monitor.reader import Monitor

WAIT_S = 1.0  # for an event; then again: a signal that comes just before the wait does not end it
STANDBYS_MAX = 8
INCIDENTS_MAX = 1024  # remembered, to tell each once
MANAGER_S = 60.0  # after the first workers began, somebody should have made an es.Manager

log = logging.getLogger("everstep.launcher")

_Event = Event | Failure | Incident


def run(settings: JobSettings, *, budget: BudgetPolicy | None = None) -> int:
    """Run this node's share of the job, to its end; the exit code. On the main thread signals drain it.

    `budget`: how restarts are paced, beside `settings.node.max_restarts`. Raises ConfigError.
    """
    if settings.run_as is RunAs.SCRIPT:
        _check_script(settings.said.script)
    settings = with_token(settings)
    with lighthouse_of(settings) as (lighthouse, hosted):
        meeting = dataclasses.replace(settings.meeting, hosts_lighthouse=hosted is not None)
        settings = dataclasses.replace(settings, meeting=meeting)
        why = "--replica-groups auto"
        if not settings.has_automatic_groups:
            code = _run_agent(settings, budget, lighthouse)
            if code is not None:
                return code
            why = "this script trains copies of one model, so its workers start as with " + why
        log.info("%s: %s", why, automatic_groups.described(settings))
        if automatic_groups.has_several_nodes(settings):
            code = _run_as_group(settings, budget, lighthouse, hosted)
            if code == CODE_OK and hosted is not None:
                wait_for_other_nodes(hosted)
        else:
            code = _run_agent(automatic_groups.groups_of_workers(settings), budget, lighthouse)
        assert code is not None, "only a world is regrouped"
        return code


def _run_as_group(
    world: JobSettings, budget: BudgetPolicy | None, lighthouse: str, hosted: Lighthouse | None
) -> int | None:
    """Get this node's number among the nodes, and run the replica group of that name."""
    seats = automatic_groups.seat_client(world, _link_target(world, lighthouse))
    with seats:
        try:
            with automatic_groups.leaving_on_signals(world):
                seat = seats.wait_for_seat()
        except RendezvousEnded as ended:
            log.info("this node was not needed: %s", ended)
            return CODE_OK
        log.info("this node is replica group %d; the job has %d", seat.number, seat.groups)
        if hosted is not None:
            lighthouse = url_for_workers(lighthouse, hosted, world.said.local_addr)
        return _run_agent(automatic_groups.group_of_node(world, seat), budget, lighthouse, seats)


def _run_agent(
    settings: JobSettings,
    budget: BudgetPolicy | None,
    lighthouse: str,
    seats: SeatClient | None = None,
) -> int | None:
    """Return the exit code, or None where this world goes on as replica groups."""
    settings = dataclasses.replace(settings, environment=common_environment(settings))
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="everstep-agent-", ignore_cleanup_errors=True)
        )
        starter = stack.enter_context(contextlib.closing(_starter(settings)))
        monitor = stack.enter_context(Monitor(settings.monitor))
        agent = Agent(settings, budget, lighthouse, starter, monitor, Path(folder), seats)
        with agent.signals():
            return agent.run()


def _link_target(settings: JobSettings, lighthouse: str) -> LinkTarget:
    return LinkTarget(
        url=lighthouse,
        credentials=Credentials(job_id=settings.job_id, role="node", token=settings.token),
        connect_timeout_s=settings.rendezvous.connect_timeout,
        tls_ca=Path(settings.rendezvous.tls_ca) if settings.rendezvous.tls_ca else None,
        token_file=settings.token_file,
        named_by="--lighthouse or --rdzv-endpoint",
    )


def _check_script(path: str) -> None:
    if not os.path.exists(path):
        module = "" if path.endswith(".py") else f", or say `-m {path}` if it is a module"
        raise ConfigError(f"there is no script {path} in {os.getcwd()}: correct its path{module}")
    if os.path.isdir(path) and not os.path.exists(os.path.join(path, "__main__.py")):
        raise ConfigError(
            f"{path} is a folder without a __main__.py: give the path of the script in it"
        )


def _starter(settings: JobSettings) -> Starter:
    workers = settings.node.local_world_size * max(1, len(settings.replica_groups))
    # Workers that are replica groups would take seconds to import these: each optimizer needs all of torch._dynamo.
    more = ("everstep.train.manager", "torch._dynamo") if settings.replica_groups else ()
    standbys = Standbys(
        count=min(STANDBYS_MAX, workers) if settings.use_standbys else 0,
        preload=("torch", *more, *settings.said.preload),
        search_path=str(Path(settings.said.script).resolve().parent)
        if settings.run_as is RunAs.SCRIPT
        else os.getcwd(),
    )
    return Starter(settings.python, standbys)


class Agent:
    """Fields belong to the loop's thread, but for the queue. `on_gone` and `on_request` are for any thread.

    The public fields are for the workers of all attempts. `scratch`: a folder for temporary files.
    """

    def __init__(
        self,
        settings: JobSettings,
        budget: BudgetPolicy | None,
        lighthouse: str,
        starter: Starter,
        monitor: Monitor,
        scratch: Path,
        seats: SeatClient | None = None,
    ) -> None:
        """`seats`: where this node is an automatic group, it holds that group's number there."""
        self._seats = seats
        self.settings = settings
        self.lighthouse = lighthouse
        self.starter = starter
        self.monitor = monitor
        self.scratch = scratch
        self.log_folder = make_log_folder(settings, scratch)
        numa = settings.said.numa_binding
        # near each GPU of this node
        self.cpus = cpus_near_gpus(numa, settings.environment) if numa else ()
        self._budget = dataclasses.replace(
            budget or BudgetPolicy(),
            max_restarts=settings.node.max_restarts,
            is_automatic=settings.has_automatic_restarts,
            no_progress_max=settings.said.ft_max_no_progress_cycles,
        )
        self._queue: queue.SimpleQueue[_Event] = queue.SimpleQueue()
        self._target = _link_target(settings, lighthouse)
        devices = cuda_devices(settings.environment) if torch_accelerator() == "cuda" else ()
        self.health = NodeHealth(
            settings.said.health_check or "",
            settings.node.failures_max,
            {**settings.environment, "EVERSTEP_LIGHTHOUSE": lighthouse},
            functools.partial(quick, devices, self._target),
            self._on_ill,
            is_alone=settings.meeting.is_alone,
        )
        self._workers: dict[str, AttemptWorkers] = {}
        self.stores = StoreHost(settings.environment, self._on_store_end)
        self._failures: dict[str, list[Failure]] = {}  # of each group's last attempt
        self._whys: dict[str, list[str]] = {}  # why groups ended
        # Replica groups leave at a step boundary: they may be told ahead of time (`sbatch --signal=USR1@120`).
        self._notices = (signal.SIGUSR1,) if settings.replica_groups else ()
        self._signals: list[int] = []  # but for notices
        self._was_signalled = False
        self._told: collections.deque[Incident] = collections.deque(maxlen=INCIDENTS_MAX)
        self._said_alone = ""  # of the latest failure, while there was no lighthouse
        self._manager_due = math.inf
        # groups of which a script has left its es.Manager by itself
        self._done: dict[str, None] = {}
        self._finished: list[str] = []  # groups whose training is complete
        self._code: int | None = None
        self._is_regrouped = False
        self._is_too_late = False
        # The exceptions that were told of workers that had not made a step.
        self._told_causes: set[str] = set()

    # ---- the loop

    def run(self) -> int | None:
        """Return the exit code, or None where this world goes on as replica groups."""
        self._start()
        try:
            while self._code is None:
                event = self._next_event()
                now = time.monotonic()
                if now > self._manager_due:
                    self._look_for_manager()
                self._look_at_groups()
                if isinstance(event, Closed) and self._is_world_regrouped():
                    self._is_regrouped = True
                    event = Closed(event.group, closing_reason(CODE_OK, event.reason))
                if isinstance(event, Failure):
                    self._failures.setdefault(event.group, []).append(event)
                elif isinstance(event, NeededIn):
                    self._move(event.group, event.needed_in)
                elif isinstance(event, Incident):
                    self._on_incident(event)
                else:
                    self._perform(
                        self._machine.receive(event, now)
                        if event is not None
                        else self._machine.tick(now)
                    )
        finally:
            self._end()
        if self._is_regrouped:
            return CODE_DRAINED if self._was_signalled else None
        if self._code not in (0, CODE_DRAINED):
            self._report()
        elif (
            self._code == 0
            and self.settings.replica_groups
            and self._workers
            and not self._is_too_late
        ):
            self._look_for_manager()
        if last_line := agent_notes.last_line(self.scratch):
            sys.stderr.write(f"everstep: {last_line}\n")
        if len(self._signals) > 1:
            # as a shell says it of a program that a signal has ended
            return 128 + self._signals[-1]
        # Who allows restarts allows for failures: the training is complete all the same.
        return 0 if self._finished and self._code == CODE_DO_NOT_RESTART else self._code

    def _start(self) -> None:
        settings = self.settings
        groups = settings.replica_groups or ("",)
        # else another agent here may have it
        if settings.meeting.store and not settings.meeting.hosts_only_if_free:
            # a port that is taken is said at once
            self.stores.listen("", *settings.meeting.store).close()
        config = RestartConfig(
            groups=groups,
            workers=settings.node.local_world_size,
            policy=settings.restart_policy,
            budget=self._budget,
            shutdown_timeout_s=settings.shutdown_timeout_s,
            drain_timeout_s=settings.said.term_timeout,
        )
        self._machine = RestartMachine(config)
        self._rendezvous = {group: self._make_rendezvous(group) for group in groups}
        for rendezvous in self._rendezvous.values():
            rendezvous.start()
        self._perform(self._machine.start(time.monotonic()))

    def _look_at_groups(self) -> None:
        """Act on what comes without an event: a script's wish for groups, and news of the seats."""
        if "" in self._rendezvous and agent_notes.wants_groups(self.scratch):
            self._rendezvous[""].regroup()
        if self._seats is None:
            return
        group = self.settings.replica_groups[0]
        if self._seats.closed is not None:
            self._perform(self._machine.receive(JobFinished(), time.monotonic()))
            if not self._is_too_late and not self._finds_manager():
                # Workers that are still loading would find no job, and begin a new one.
                self._is_too_late = True
                why = "the other nodes have finished the job while this one was starting"
                log.info("%s", why)
                self._queue.put(Closed(group, closing_reason(CODE_OK, why)))
        # A spare has got this node's group while this node was cut off.
        seat = self._seats.seat
        if seat is not None and str(seat.number) != group:
            self._move(group, str(seat.number))

    def _is_world_regrouped(self) -> bool:
        return "" in self._rendezvous and self._rendezvous[""].is_regrouped

    def _on_ill(self, why: str) -> None:
        """From the thread of the quick checks."""
        if self.settings.meeting.is_alone:
            log.warning("this machine is in trouble: %s", why)  # and there is no other
        else:
            self.on_request(WorkloadAction.ExcludeThisNode, why)

    def _move(self, old: str, new: str) -> None:
        """To another replica group. No worker of the old one runs here."""
        if new in self._rendezvous:
            new = old  # another group of this node is there by now: wait again
        actions = self._machine.move(old, new)
        if not actions:
            return  # this node leaves
        if new != old:
            log.info("this node waits in vain in group %s: it goes to group %s", old, new)
        self._rendezvous[old].leave("")
        groups = tuple(new if group == old else group for group in self.settings.replica_groups)
        self.settings = dataclasses.replace(self.settings, replica_groups=groups)
        moved = self._make_rendezvous(new)
        self._rendezvous = {
            group: moved if group == new else self._rendezvous[group] for group in groups
        }
        moved.start()
        self._perform(actions)

    def _finds_manager(self) -> bool:
        """Has a worker made one?"""
        return any(file.stat().st_size for file in self.scratch.glob("steps-*"))

    def _look_for_manager(self) -> None:
        """Says so when there is none: a script for torch's DDP would train one model in each group."""
        self._manager_due = math.inf
        if not self._finds_manager():
            log.warning(
                "no replica group has made an es.Manager: if they train, each has a model of its own; leave "
                "--replica-groups out, or change the script as `everstep help training-loop` says"
            )

    def _next_event(self) -> _Event | None:
        deadline = self._machine.next_deadline()
        timeout_s = WAIT_S if deadline is None else max(0.0, deadline - time.monotonic())
        with contextlib.suppress(queue.Empty):
            return self._queue.get(timeout=min(timeout_s, WAIT_S))
        return None

    def _end(self) -> None:
        """Nothing that this agent started goes on."""
        for workers in self._workers.values():
            workers.stop(Stop.KILL)
            workers.logs.finish()
        for rendezvous in self._rendezvous.values():
            rendezvous.leave("")
        for rendezvous in self._rendezvous.values():
            rendezvous.wait_left()
        self.stores.end()

    def on_gone(self, gone: WorkerGone, failure: Failure | None) -> None:
        """From the threads that watch workers."""
        if failure is not None:
            self._queue.put(failure)
        if gone.is_clean and gone.is_done:
            self._done[gone.group] = None
        self._queue.put(gone)

    def on_request(self, action: WorkloadAction, why: str) -> None:
        """From the monitor's thread: a worker's script wants this."""
        match action:
            case WorkloadAction.ExcludeThisNode:
                for rendezvous in self._rendezvous.values():
                    rendezvous.report(ExcludeNode(why))
                log.warning("%s", rendezvous.left_out(why))
                self._queue.put(DrainAsked(why))
            case WorkloadAction.ShutdownWorkload:
                for rendezvous in self._rendezvous.values():
                    rendezvous.close_soon(closing_reason(CODE_DO_NOT_RESTART, why))

    @contextlib.contextmanager
    def signals(self) -> Iterator[None]:
        """While the block runs they drain this node. Elsewhere than on the main thread: nothing."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        # `nohup` has it ignored, for training to outlive the terminal.
        ignored = {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else set()
        handled = {*self.settings.said.signals_to_handle, *self._notices} - ignored
        before = {number: signal.signal(number, self._on_signal) for number in handled}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        is_first, self._was_signalled = not self._was_signalled, True
        if number == signal.SIGHUP and not is_first:
            # when a terminal closes, the kernel sends one and its shell another: workers still save
            return
        if number not in self._notices:
            self._signals.append(number)
        # the SIGTERM that follows a notice asks for nothing new
        if is_first or len(self._signals) > 1:
            self._queue.put(DrainAsked(signal.Signals(number).name))

    # ---- actions

    def _perform(self, actions: list[RestartAction]) -> None:
        for action in actions:
            match action:
                case JoinNext(group, restarts):
                    self.stores.close(group)
                    self._rendezvous[group].join_next(restarts)
                case StartWorkers():
                    self._start_workers(action)
                case StopWorkers(group, _, how):
                    # An es.Manager leaves at a step boundary on SIGTERM. Others get what came, as under torchrun.
                    is_plain = self._signals and not group and not self._finds_manager()
                    number = self._signals[0] if is_plain else signal.SIGTERM
                    # Workers that are regrouped have trained nothing, and wait for their end.
                    self._workers[group].stop(Stop.KILL if self._is_regrouped else how, number)
                case TellHealth(group, health):
                    self._rendezvous[group].stand(health)
                case CloseGroup(group, reason):
                    self._rendezvous[group].close_soon(reason)
                case GroupEnded(group, code, why):
                    self._group_ended(group, code, why)
                case Exit(code):
                    self._code = code
                case TellFailure():
                    self._tell_failure(action)
                case Report(event, fields):
                    said = ", ".join(
                        f"{name} {value}"
                        for name, value in fields.items()
                        if value not in ("", False)
                    )
                    is_told = said.endswith(ASKS_FOR_NEXT)  # by that node: it has said why
                    log.log(
                        logging.DEBUG if is_told else logging.INFO,
                        ": ".join(filter(None, (event, said))),
                    )

    def _tell_failure(self, failure: TellFailure) -> None:
        self.health.worker_failed(failure.why)
        who = f"group {failure.group}" if failure.group else "a worker"
        known = self._failures.get(failure.group)
        first = first_failure(known) if known else None
        what = f"{who} died ({self._cause_to_tell(failure, first)})"
        report = WorkersFailed(
            group=failure.group,
            what=what,
            then=failure.then,
            ends_with=failure.ends_with,
            cause=failure.why,
            host=socket.gethostname(),
            is_restarted=failure.is_restarted,
            restarts=self._machine.restarts_used,
            restarts_max=self.settings.node.max_restarts,
            log=first.files.log if first is not None else "",
            last_words=last_words(first) if first is not None else "",
        )
        if not self._rendezvous[failure.group].report(report):
            self._said_alone = f"{what}; {failure.then}"
            log.info("%s", self._said_alone)  # the next lighthouse hears of it

    def _cause_to_tell(self, failure: TellFailure, first: Failure | None) -> str:
        """Return why workers died. An exception before the first step is spelled out only once."""
        if not self.settings.has_automatic_restarts or not failure.is_before_first_step:
            return failure.why
        if first is None or first.raised is None:
            return failure.why
        is_new = first.cause not in self._told_causes
        self._told_causes.add(first.cause)
        return failure.why if is_new else "of the same exception"

    def _on_incident(self, incident: Incident) -> None:
        """Each group's link brings it: the first one counts."""
        if incident in self._told:
            return
        self._told.append(incident)
        if incident.text != self._said_alone:
            log.info("%s", incident.text)
        if incident.others_train:
            self._queue.put(JobGoesOn())
        if incident.ends_with:
            for group in self._rendezvous:
                self._queue.put(Closed(group, closing_reason(incident.ends_with, incident.text)))

    def _start_workers(self, start: StartWorkers) -> None:
        group, rendezvous = start.group, self._rendezvous[start.group]
        if not self._workers and self.settings.replica_groups:
            self._manager_due = time.monotonic() + MANAGER_S
        if group in self._workers:
            self._workers[group].logs.finish()
        self._failures.pop(group, None)
        self._workers[group] = AttemptWorkers(self, rendezvous, start, rendezvous.round)
        self._workers[group].start()
        if rendezvous.round.rank == 0 and shares_store(self.settings) and not self.stores.pid:
            self._queue.put(RoundOver(group, "the workers' store ended before they began"))

    def _group_ended(self, group: str, code: int, why: str) -> None:
        if group in self._workers:
            self._workers[group].logs.finish()
        if why:
            self._whys.setdefault(why, []).append(group)
        elif code == 0 and group in self._done:
            self._finished.append(group)
            self._queue.put(JobFinished())
            if self._seats is not None:
                self._seats.close("the training is complete")
        # Else the final report says it, or who sent the signal knows.
        is_news = code == CODE_DRAINED and not self._was_signalled
        log.log(
            logging.INFO if is_news else logging.DEBUG,
            "ended group=%r code=%d why=%r",
            group,
            code,
            why,
        )
        self._rendezvous[group].leave(why)
        self.stores.close(group)

    def _report(self) -> None:
        failures = [failure for group in self._failures.values() for failure in group]
        if failures:
            sys.stderr.write("\n" + failure_table(self.settings.said.script, failures) + "\n")
            hand_on_error_file(
                first_failure(failures),
                self.settings.environment.get("TORCHELASTIC_ERROR_FILE", ""),
            )
        causes = {
            why: groups for why, groups in self._whys.items() if not why.startswith(CLOSED_BY)
        }
        for why, groups in (causes or self._whys).items():
            sys.stderr.write(f"everstep: {f'{_named(groups)}: ' if groups[0] else ''}{why}\n")
        if self._finished:
            sys.stderr.write(
                f"everstep: {_named(self._finished)} finished: the training is complete\n"
            )
        if any(failure.status.code == CODE_USAGE for failure in failures):
            flags = [
                word
                for word in self.settings.said.script_args
                if word.partition("=")[0] in {o.flag for o in OPTIONS}
            ]
            if flags:
                sys.stderr.write(
                    f"everstep: options of `everstep run` go before the script: {' '.join(flags)}\n"
                )
        sys.stderr.flush()

    # ---- rendezvous

    def _make_rendezvous(self, group: str) -> GroupRendezvous:
        made = GroupRendezvous(self, group, self._target, self._queue.put)
        made.on_fence = lambda worker: (
            self._workers[group].fence(worker) if group in self._workers else None
        )
        made.vouch = lambda worker: (
            self._workers[group].vouch(worker) if group in self._workers else ""
        )
        made.show_logs = lambda: self._workers[group].log_ends() if group in self._workers else ""
        made.on_incident = self._queue.put
        return made

    def _on_store_end(self, why: str) -> None:
        for group in self._rendezvous:
            self._queue.put(RoundOver(group, why))


def _named(groups: list[str]) -> str:
    return f"group{'s' * (len(groups) > 1)} {', '.join(groups)}"
