"""The agent: the process of `everstep run`, which starts, watches and restarts a node's workers.

The state machine in core/restarts/restart_policy.py decides, and this file carries out its actions,
in order. One loop on the calling thread feeds the machine with events from a queue. They come from
the threads that watch workers, from the threads that wait for rendezvous rounds, and from signals.

Each replica group of this node has its own link to the lighthouse, the server that coordinates the
job. The workers keep running while the lighthouse is down, and the links reconnect by themselves.

A *plain world* is a job without replica groups, as under torchrun. It is handled as one group with
an empty name. If its script asks for replica groups, the world is *regrouped*: the workers are
stopped, and started again as groups (automatic_groups.py).
"""

import collections
import contextlib
import dataclasses
import functools
import logging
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
from everstep.core.restarts.restart_events import (
    CODE_DO_NOT_RESTART,
    CODE_DRAINED,
    CODE_OK,
    Closed,
    CloseGroup,
    DrainRequested,
    EndRequested,
    Exit,
    GroupEnded,
    JobFinished,
    JobGoesOn,
    JoinNext,
    Report,
    ReportFailure,
    ReportHealth,
    RestartAction,
    RestartRequested,
    ReviveGroup,
    RoundOver,
    StartWorkers,
    Stop,
    StopWorkers,
    WorkerGone,
    closing_reason,
)
from everstep.core.restarts.restart_policy import BudgetPolicy, RestartConfig, RestartMachine
from everstep.core.status.node_news import NodeNews, Order, OrderKind
from everstep.errors import ConfigError, RendezvousEnded
from everstep.exit_codes import ExitCode
from everstep.launcher import automatic_groups
from everstep.launcher.cordon import cordon_if_excluded
from everstep.launcher.embedded import (
    url_for_named_groups,
    url_for_workers,
    wait_for_other_nodes,
    with_token,
)
from everstep.launcher.failover import Access, access_to_lighthouse
from everstep.launcher.failover_news import log_which_node_is_needed
from everstep.launcher.group_rendezvous import Event, GroupRendezvous, NeededIn
from everstep.launcher.health_verdict import NodeHealth
from everstep.launcher.machine import cpus_near_gpus, cuda_devices, torch_accelerator
from everstep.launcher.node_health import quick_checks
from everstep.launcher.notifier import Notifier
from everstep.launcher.option_table import OPTIONS
from everstep.launcher.report import (
    CODE_USAGE,
    Failure,
    copy_error_file,
    failure_table,
    first_failure,
    last_words,
)
from everstep.launcher.settings import JobSettings, RunAs
from everstep.launcher.start_checks import check_start
from everstep.launcher.starter import Standbys, Starter
from everstep.launcher.store_host import StoreHost
from everstep.launcher.worker_logs import make_log_folder
from everstep.launcher.worker_variables import agent_hosts_store, common_environment
from everstep.launcher.workers import GroupWorkers
from everstep.link.auth import Credentials
from everstep.link.dial import LinkTarget
from everstep.link.seat import SeatClient
from everstep.monitor import agent_notes
from everstep.monitor.events import WorkloadAction
from everstep.monitor.reader import Monitor

# The timeout of the loop's wait for an event. Without a timeout, a signal that arrives just before
# the wait begins would go unhandled until the next event.
EVENT_TIMEOUT_S = 1.0
STANDBYS_MAX = 8
# If a signal ends a program, a shell reports this base plus the signal's number as the exit code.
SIGNAL_CODE_BASE = 128
# The number of recent incidents that are remembered, so that each is logged only once.
INCIDENTS_MAX = 1024
# This is the name of the only group of a plain world.
WORLD = ""

log = logging.getLogger("everstep.launcher")

_Event = Event | Failure | Incident | Order


def run(settings: JobSettings, *, budget: BudgetPolicy | None = None) -> int:
    """Run this node's share of the job to its end, and return the exit code.

    If this is the main thread, a signal drains the node: its workers leave, and are not restarted.
    `budget` sets the pace of restarts, and `settings` their maximum number. Raises ConfigError.
    """
    if settings.run_as is RunAs.SCRIPT:
        _check_script(settings.options.script)
    check_start(settings)
    settings = with_token(settings)
    with (
        access_to_lighthouse(settings) as access,
        cordon_if_excluded(settings, lambda: _link_target(settings, access.url)),
        Notifier(
            settings, _link_target(settings, access.url), hosted=lambda: access.hosted
        ).running() as notifier,
    ):
        lighthouse = access.url
        settings = dataclasses.replace(settings, meeting=access.meeting)
        if settings.has_automatic_groups:
            why = "--replica-groups auto"
        else:
            # Run a plain world, or the groups that the command line names.
            if settings.replica_groups:
                log_which_node_is_needed(settings)
            if settings.replica_groups and access.hosted is not None:
                with automatic_groups.leaving_on_signals(settings):
                    lighthouse = url_for_named_groups(settings, lighthouse, access.hosted)
            code = _run_agent(settings, budget, lighthouse, notifier)
            # A code of None means that the script has asked for replica groups.
            if code is not None:
                return code
            why = (
                "this script trains copies of one model, so its workers start again with "
                "--replica-groups auto"
            )
        # The option or the script has asked for automatic groups.
        log.info("%s: %s", why, automatic_groups.described(settings))
        if automatic_groups.has_several_nodes(settings):
            log_which_node_is_needed(settings)
            access.regroup()
            notifier.follow(_link_target(settings, access.url))
            code = _run_as_group(settings, budget, access, notifier)
            if code == CODE_OK and access.hosted is not None:
                wait_for_other_nodes(access.hosted)
        else:
            worker_groups = automatic_groups.groups_of_workers(settings)
            code = _run_agent(worker_groups, budget, lighthouse, notifier)
        assert code is not None, "only a world is regrouped"
        return code


def _run_as_group(
    world: JobSettings,
    budget: BudgetPolicy | None,
    access: Access,
    notifier: Notifier,
) -> int | None:
    """Wait until the lighthouse gives this node a group number (its seat), and run that group."""
    lighthouse = access.url
    seats = automatic_groups.seat_client(world, _link_target(world, lighthouse))
    with seats:
        try:
            with automatic_groups.leaving_on_signals(world):
                seat = seats.wait_for_seat()
        except RendezvousEnded as ended:
            log.info("this node was not needed: %s", ended)
            return CODE_OK
        log.info("this node is replica group %d; the job has %d", seat.number, seat.groups)
        if access.hosted is not None:
            lighthouse = url_for_workers(lighthouse, access.hosted, world.options.local_addr)
        node_group = automatic_groups.group_of_node(world, seat)
        code = _run_agent(node_group, budget, lighthouse, notifier, seats)
        # The training is complete if the job has ended, unless an operator has stopped it.
        access.is_complete = seats.closed is not None and not seats.closed.is_stopped
        return code


def _run_agent(
    settings: JobSettings,
    budget: BudgetPolicy | None,
    lighthouse: str,
    notifier: Notifier,
    seats: SeatClient | None = None,
) -> int | None:
    """Run an Agent. Return its exit code, or None if the job must restart as replica groups."""
    settings = dataclasses.replace(settings, environment=common_environment(settings))
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="everstep-agent-", ignore_cleanup_errors=True)
        )
        starter = stack.enter_context(contextlib.closing(_make_starter(settings)))
        monitor = stack.enter_context(Monitor(settings.monitor))
        agent = Agent(settings, budget, lighthouse, starter, monitor, Path(folder), notifier, seats)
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


def _make_starter(settings: JobSettings) -> Starter:
    """Return the Starter, with up to one standby (a preloaded interpreter) for each worker."""
    workers = settings.workers_on_node
    preload = ["torch"]
    if settings.replica_groups:
        # Workers of replica groups need these slow imports. Every optimizer imports torch._dynamo.
        preload += ["everstep.train.manager", "torch._dynamo"]
    is_script = settings.run_as is RunAs.SCRIPT
    search_path = str(Path(settings.options.script).resolve().parent) if is_script else os.getcwd()
    standbys = Standbys(
        count=min(STANDBYS_MAX, workers) if settings.use_standbys else 0,
        preload=(*preload, *settings.options.preload),
        search_path=search_path,
    )
    return Starter(settings.python, standbys)


class Agent:
    """Runs the groups of this node until all of them have ended.

    The fields belong to the loop's thread. Other threads put events into the queue, and may call
    `on_gone` and `on_request`. GroupWorkers and GroupRendezvous use the public fields.
    """

    def __init__(
        self,
        settings: JobSettings,
        budget: BudgetPolicy | None,
        lighthouse: str,
        starter: Starter,
        monitor: Monitor,
        scratch: Path,
        notifier: Notifier,
        seats: SeatClient | None = None,
    ) -> None:
        """Prepare the agent. `scratch` is a folder for temporary files.

        If this node is an automatic replica group, `seats` is the link that reserves the group's
        number at the lighthouse.
        """
        self._seats = seats
        self._notifier = notifier
        self.settings = settings
        self.lighthouse = lighthouse
        self.starter = starter
        self.monitor = monitor
        self.scratch = scratch
        self.log_folder = make_log_folder(settings, scratch)
        numa = settings.options.numa_binding
        self.cpus_by_gpu = cpus_near_gpus(numa, settings.environment) if numa else ()
        self._budget = dataclasses.replace(
            budget or BudgetPolicy(),
            max_restarts=settings.node.max_restarts,
            is_automatic=settings.has_automatic_restarts,
            no_progress_max=settings.options.ft_max_no_progress_cycles,
        )
        self._queue: queue.SimpleQueue[_Event] = queue.SimpleQueue()
        self._target = _link_target(settings, lighthouse)
        devices = cuda_devices(settings.environment) if torch_accelerator() == "cuda" else ()
        self.health = NodeHealth(
            settings.options.health_check or "",
            settings.node.failures_max,
            {**settings.environment, "EVERSTEP_LIGHTHOUSE": lighthouse},
            functools.partial(quick_checks, devices, self._target),
            self._on_health_fault,
            is_alone=settings.meeting.is_alone,
        )
        self._workers: dict[str, GroupWorkers] = {}
        self.stores = StoreHost(settings.environment, self._on_store_end)
        # The failures of each group since its latest start on this node.
        self._failures: dict[str, list[Failure]] = {}
        # The groups that have ended for another reason than success, for the final report.
        self._ended_groups_by_reason: dict[str, list[str]] = {}
        # These keys of `_ended_groups_by_reason` only repeat why another node or group has ended.
        self._secondhand_reasons: set[str] = set()
        # A *notice* is a signal that announces a shutdown in advance (`sbatch --signal=USR1@120`).
        # Only replica groups can make use of one, since they leave at a step boundary.
        self._notice_signals = (signal.SIGUSR1,) if settings.replica_groups else ()
        # True once a handled signal has arrived, even if it was only a notice.
        self._was_signalled = False
        # The signals that have arrived, without the notices.
        self._non_notice_signals: list[int] = []
        # An *incident* is a failure that the lighthouse announces to every node, for its log.
        self._logged_incidents: collections.deque[Incident] = collections.deque(
            maxlen=INCIDENTS_MAX
        )
        # The last failure that this agent logged directly, because the lighthouse was unreachable.
        # That failure is not logged again when the lighthouse sends it back as an incident.
        self._logged_failure = ""
        self._has_warned_of_manager = False
        # The groups in which a script closed its es.Manager without an error, and exited cleanly.
        self._groups_with_closed_manager: set[str] = set()
        # Those of them that have then ended with CODE_OK. Their training is complete.
        self._groups_finished: list[str] = []
        self._exit_code: int | None = None
        # The world's workers are being stopped, so that they can start again as replica groups.
        self._is_stopping_to_regroup = False
        # The job ended before any worker of this node had made its es.Manager.
        self._job_ended_during_start = False
        # Exceptions that ended workers before their first step, and were reported in full already.
        self._reported_causes: set[str] = set()

    # ---- the loop

    def run(self) -> int | None:
        """Return the exit code, or None if the workers must be restarted as replica groups."""
        self._start()
        try:
            while self._exit_code is None:
                event = self._next_event()
                now = time.monotonic()
                self._poll_groups()
                if isinstance(event, Closed) and self._has_world_closed_to_regroup():
                    # The world's rendezvous has closed for a regrouping. Add an exit code to the
                    # event, since without one the machine would let the workers run on.
                    self._is_stopping_to_regroup = True
                    event = Closed.with_code(event.group, CODE_OK, event.reason)
                if isinstance(event, Failure):
                    self._failures.setdefault(event.group, []).append(event)
                elif isinstance(event, NeededIn):
                    self._move(event.group, event.needed_in)
                elif isinstance(event, Incident):
                    self._on_incident(event)
                elif isinstance(event, Order):
                    self._carry_out(event, now)
                elif event is None:
                    self._perform(self._machine.tick(now))
                else:
                    self._perform(self._machine.receive(event, now))
        finally:
            self._shut_down()
        if self._is_stopping_to_regroup:
            return CODE_DRAINED if self._was_signalled else None
        return self._conclude(self._exit_code)

    def _conclude(self, code: int) -> int:
        """Print how the job went. Return the exit code, given the state machine's `code`."""
        may_lack_manager = self._may_have_trained_without_manager()
        if code not in (CODE_OK, CODE_DRAINED):
            self._print_failures()
        elif code == CODE_OK and may_lack_manager and not self._job_ended_during_start:
            self._warn_if_no_manager()
        if last_line := agent_notes.last_line(self.scratch):
            sys.stderr.write(f"everstep: {last_line}\n")
        if unsaved := agent_notes.unsaved(self.scratch):
            sys.stderr.write(f"everstep: {unsaved}\n")
        saved_step = agent_notes.saved_step(self.scratch)
        has_stopped_early = code in (CODE_OK, CODE_DRAINED) and not self._groups_with_closed_manager
        if saved_step is not None and has_stopped_early:
            sys.stderr.write(
                f"everstep: saved step {saved_step}; the same command goes on from there\n"
            )
        if self._has_second_non_notice:
            # The second signal has killed the workers, so exit as if it had ended this process too.
            return SIGNAL_CODE_BASE + self._non_notice_signals[-1]
        # One group may have failed for good while another has completed the training. The job then
        # counts as a success, since a user who allows restarts expects failures.
        if self._groups_finished and code == CODE_DO_NOT_RESTART:
            code = CODE_OK
        # `unsaved` says why the job's last checkpoint is missing. Such a job is no success.
        if unsaved and code == CODE_OK:
            return ExitCode.USER_CODE
        return code

    def _may_have_trained_without_manager(self) -> bool:
        has_stepped_without_manager = any(
            workers.steps.has_stepped_without_manager for workers in self._workers.values()
        )
        ran_without_counting_steps = bool(self._workers) and self.settings.options.no_step_watch
        return has_stepped_without_manager or ran_without_counting_steps

    def _start(self) -> None:
        settings = self.settings
        groups = settings.replica_groups or (WORLD,)
        # Test the TCPStore's port now, so that a port conflict is reported at once. With
        # `hosts_only_if_free`, another agent on this machine may legitimately hold that port.
        if settings.meeting.store and not settings.meeting.hosts_only_if_free:
            self.stores.listen(WORLD, *settings.meeting.store).close()
        config = RestartConfig(
            groups=groups,
            workers=settings.node.local_world_size,
            policy=settings.restart_policy,
            budget=self._budget,
            shutdown_timeout_s=settings.shutdown_timeout_s,
            drain_timeout_s=settings.options.term_timeout,
        )
        self._machine = RestartMachine(config)
        self._rendezvous = {group: self._make_rendezvous(group) for group in groups}
        for rendezvous in self._rendezvous.values():
            rendezvous.start()
        self._perform(self._machine.start(time.monotonic()))

    def _poll_groups(self) -> None:
        """Poll for the things that send no event.

        In a plain world, that is a script's request for replica groups. Under `--replica-groups
        auto`, it is the end of the job, and a change of this node's *seat*: the group number that
        the lighthouse has given it.
        """
        if WORLD in self._rendezvous and agent_notes.wants_groups(self.scratch):
            self._rendezvous[WORLD].regroup()
        if self._seats is None:
            return
        group = self.settings.replica_groups[0]
        if (closed := self._seats.closed) is not None:
            self._perform(self._machine.receive(JobFinished(), time.monotonic()))
            if not self._job_ended_during_start and not self._has_manager():
                # The job is over, but this node's workers are still loading. Stop them, or they
                # would find nobody to join, and begin a new job.
                self._job_ended_during_start = True
                if closed.is_stopped:
                    # The operator has stopped the job. That order does not reach a group whose link
                    # was not open yet, so it is repeated here.
                    self._queue.put(EndRequested(group, closed.reason))
                else:
                    why = "the other nodes have finished the job while this one was starting"
                    log.info("%s", why)
                    self._queue.put(Closed.with_code(group, CODE_OK, why))
        # The seat changes if a spare node took over this node's group while this node was cut off.
        seat = self._seats.seat
        if seat is not None and str(seat.number) != group:
            self._move(group, str(seat.number))

    def _has_world_closed_to_regroup(self) -> bool:
        return WORLD in self._rendezvous and self._rendezvous[WORLD].is_regrouped

    def _on_health_fault(self, why: str) -> None:
        """Exclude this node because a health check found a fault. The check's thread calls this."""
        if self.settings.meeting.is_alone:
            # No other machine could take this one's place.
            log.warning("this machine is in trouble: %s", why)
        else:
            self.on_request(WorkloadAction.ExcludeThisNode, why)

    def _move(self, old: str, new: str) -> None:
        """Move this node from replica group `old` to `new`, if it waits for a round of `old`."""
        if new in self._rendezvous:
            # The move is off, because this node runs group `new` already. The code below then only
            # gives `old` a fresh link, and asks for its next round.
            new = old
        actions = self._machine.move(old, new)
        if not actions:
            # The machine refuses: the group waits for no round here, or the agent is about to exit.
            return
        if new != old:
            log.info("this node is not needed in group %s, so it goes to group %s", old, new)
        self._rendezvous[old].leave("")
        groups = tuple(new if group == old else group for group in self.settings.replica_groups)
        self.settings = dataclasses.replace(self.settings, replica_groups=groups)
        moved = self._make_rendezvous(new)
        self._rendezvous = {
            group: moved if group == new else self._rendezvous[group] for group in groups
        }
        moved.start()
        self._perform(actions)

    def _has_manager(self) -> bool:
        """Return whether any worker has made an es.Manager, which writes into its steps file."""
        return any(file.stat().st_size for file in self.scratch.glob("steps-*"))

    def _warn_if_no_manager(self) -> None:
        """Warn once if several groups train without an es.Manager. Any thread may call this."""
        settings = self.settings
        may_be_several = bool(settings.replica_groups) and settings.replica_groups_total != 1
        if may_be_several and not self._has_warned_of_manager and not self._has_manager():
            self._has_warned_of_manager = True
            log.warning(
                "no replica group has made an es.Manager: if they train, each has a model of its "
                "own; leave --replica-groups out, or change the script as `everstep help "
                "training-loop` says"
            )

    def _next_event(self) -> _Event | None:
        """Wait for an event. Return None at the machine's next deadline, or after the timeout."""
        deadline = self._machine.next_deadline()
        timeout_s = EVENT_TIMEOUT_S if deadline is None else max(0.0, deadline - time.monotonic())
        with contextlib.suppress(queue.Empty):
            return self._queue.get(timeout=min(timeout_s, EVENT_TIMEOUT_S))
        return None

    def _shut_down(self) -> None:
        """End all that this agent has started: its workers, its links and its stores."""
        for workers in self._workers.values():
            workers.stop(Stop.KILL)
            workers.logs.finish()
        for rendezvous in self._rendezvous.values():
            rendezvous.leave("")
        for rendezvous in self._rendezvous.values():
            rendezvous.wait_left()
        self.stores.end()

    def on_gone(self, gone: WorkerGone, failure: Failure | None) -> None:
        """Take note that a worker has ended. The threads that watch workers call this."""
        if failure is not None:
            self._queue.put(failure)
        if gone.is_clean and gone.is_done:
            self._groups_with_closed_manager.add(gone.group)
        self._queue.put(gone)

    def on_request(self, action: WorkloadAction, why: str) -> None:
        """Carry out what a worker's script asks for. The monitor's thread calls this."""
        match action:
            case WorkloadAction.ExcludeThisNode:
                for rendezvous in self._rendezvous.values():
                    rendezvous.report(ExcludeNode(why))
                # Every rendezvous gives the same message, so one warning is enough.
                log.warning("%s", rendezvous.exclusion_message(why))
                self._queue.put(DrainRequested(why))
            case WorkloadAction.ShutdownWorkload:
                reason = closing_reason(CODE_DO_NOT_RESTART, why)
                for rendezvous in self._rendezvous.values():
                    rendezvous.close_soon(reason, CODE_DO_NOT_RESTART)

    @contextlib.contextmanager
    def signals(self) -> Iterator[None]:
        """Let signals drain this node while the block runs, if this is the main thread."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        # `nohup` ignores SIGHUP so that training outlives the terminal. It must stay ignored.
        ignored = {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else set()
        handled = {*self.settings.options.signals_to_handle, *self._notice_signals} - ignored
        previous_handlers = {number: signal.signal(number, self._on_signal) for number in handled}
        try:
            yield
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)

    @property
    def _has_second_non_notice(self) -> bool:
        return len(self._non_notice_signals) > 1

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        """Drain this node at the first signal, and kill its workers at the second signal.

        A notice begins the drain too, but does not count towards the kill.
        """
        is_first = not self._was_signalled
        self._was_signalled = True
        if number == signal.SIGHUP and not is_first:
            # When a terminal closes, the kernel sends one SIGHUP and the shell another. The second
            # must not kill workers that are still saving.
            return
        if number not in self._notice_signals:
            self._non_notice_signals.append(number)
        # The first DrainRequested asks the workers to leave, and a second one kills them. Suppose
        # that Slurm sends the notice SIGUSR1, and SIGTERM later. The notice begins the drain, and
        # the SIGTERM adds nothing. Only one more signal after that kills the workers.
        if is_first or self._has_second_non_notice:
            self._queue.put(DrainRequested(signal.Signals(number).name))

    # ---- actions

    def _perform(self, actions: list[RestartAction]) -> None:
        for action in actions:
            match action:
                case JoinNext(group, restarts):
                    self.stores.close(group)
                    self._rendezvous[group].join_next(restarts)
                case ReviveGroup(group):
                    self._revive(group)
                case StartWorkers():
                    self._start_workers(action)
                case StopWorkers(group, _, how):
                    self._stop_workers(group, how)
                case ReportHealth(group, health):
                    self._rendezvous[group].report_health(health)
                case CloseGroup(group, reason, exit_code):
                    self._rendezvous[group].close_soon(reason, exit_code)
                case GroupEnded(group, code, why, is_closed_by_others):
                    if is_closed_by_others:
                        self._secondhand_reasons.add(why)
                    self._on_group_ended(group, code, why)
                case Exit(code):
                    self._exit_code = code
                case ReportFailure():
                    self._report_failure(action)
                case Report():
                    _log_report(action)

    def _carry_out(self, order: Order, now: float) -> None:
        """Carry out an operator's order, which the lighthouse has passed on."""
        # The lighthouse may know a plain world by the name that `--rdzv-conf group` gives it.
        group = order.group if self.settings.replica_groups else WORLD
        workers = self._workers.get(group)
        match order.kind:
            case OrderKind.KILL if workers is not None:
                workers.kill_as_failure(order.why)
            case OrderKind.END_HUNG if workers is not None:
                workers.steps.end_hung()
            case OrderKind.RESTART:
                restart = RestartRequested(group, order.why, order.within_s)
                self._perform(self._machine.receive(restart, now))
            case OrderKind.END | OrderKind.LET_END:
                workers_leave_unsignalled = order.kind is OrderKind.LET_END
                end = EndRequested(group, order.why, order.within_s, workers_leave_unsignalled)
                self._perform(self._machine.receive(end, now))

    def _revive(self, group: str) -> None:
        """Reconnect a group that had ended on this node, and forget why it had ended."""
        remaining: dict[str, list[str]] = {}
        for why, groups in self._ended_groups_by_reason.items():
            if others := [other for other in groups if other != group]:
                remaining[why] = others
        self._ended_groups_by_reason = remaining
        revived = self._make_rendezvous(group)
        # Other threads iterate over this dict, so it is replaced rather than changed.
        self._rendezvous = {**self._rendezvous, group: revived}
        revived.start()

    def _stop_workers(self, group: str, how: Stop) -> None:
        # In a plain world without an es.Manager, workers get the signal that the agent received, as
        # under torchrun. All others get SIGTERM, at which a Manager leaves at a step boundary.
        passes_signal_on = (
            bool(self._non_notice_signals) and group == WORLD and not self._has_manager()
        )
        number = self._non_notice_signals[0] if passes_signal_on else signal.SIGTERM
        # Workers that are being restarted as replica groups have trained nothing, and only wait to
        # be killed.
        if self._is_stopping_to_regroup:
            how = Stop.KILL
        self._workers[group].stop(how, number)

    def _report_failure(self, failure: ReportFailure) -> None:
        """Report a failure to the lighthouse, which forwards it to every node for logging."""
        self.health.worker_failed(failure.why)
        who = f"group {failure.group}" if failure.group else "a worker"
        failures = self._failures.get(failure.group)
        first = first_failure(failures) if failures else None
        what = f"{who} died ({self._cause_to_report(failure, first)})"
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
            self._logged_failure = f"{what}; {failure.then}"
            # The link is down, and sends the report after it reconnects. Log the failure here now.
            log.info("%s", self._logged_failure)

    def _cause_to_report(self, failure: ReportFailure, first: Failure | None) -> str:
        """Return why workers died.

        With `--max-restarts auto`, a script that raises before its first step may do so at every
        start. Such an exception is spelled out only the first time.
        """
        if not self.settings.has_automatic_restarts or not failure.is_before_first_step:
            return failure.why
        if first is None or first.raised is None:
            return failure.why
        is_new = first.cause not in self._reported_causes
        self._reported_causes.add(first.cause)
        return failure.why if is_new else "of the same exception"

    def _on_incident(self, incident: Incident) -> None:
        """Log a failure that the lighthouse announces to every node, and act on it.

        The link of each group on this node delivers a copy. Only the first one counts.
        """
        if incident in self._logged_incidents:
            return
        self._logged_incidents.append(incident)
        if incident.text != self._logged_failure:
            log.info("%s", incident.text)
        if incident.others_train:
            self._queue.put(JobGoesOn())
        # Unless `ends_with` is 0, the job ends, and every node exits with that code.
        if incident.ends_with:
            for group in self._rendezvous:
                self._queue.put(Closed.with_code(group, incident.ends_with, incident.text))

    def _start_workers(self, start: StartWorkers) -> None:
        group = start.group
        rendezvous = self._rendezvous[group]
        if group in self._workers:
            self._workers[group].logs.finish()
        self._failures.pop(group, None)
        self._workers[group] = GroupWorkers(self, rendezvous, start, rendezvous.round)
        self._workers[group].steps.on_training = self._warn_if_no_manager
        self._workers[group].start()
        # The node of rank 0 hosts the workers' store in a separate process. If that process has
        # ended already, the workers cannot find each other, and need a new round.
        hosts_store = rendezvous.round.rank == 0 and agent_hosts_store(self.settings)
        is_store_running = bool(self.stores.pid)
        if hosts_store and not is_store_running:
            self._queue.put(RoundOver(group, "the workers' store ended before they began"))

    def _on_group_ended(self, group: str, code: int, why: str) -> None:
        if group in self._workers:
            self._workers[group].logs.finish()
        # `why` is "" if all went well.
        if why:
            self._ended_groups_by_reason.setdefault(why, []).append(group)
        elif code == CODE_OK and group in self._groups_with_closed_manager:
            self._groups_finished.append(group)
            self._queue.put(JobFinished())
            if self._seats is not None:
                self._seats.close("the training is complete")
        # Only a drain that no signal caused is logged at INFO. Failures appear in the final report,
        # and whoever sent a signal already knows of the drain.
        is_unexpected_drain = code == CODE_DRAINED and not self._was_signalled
        log.log(
            logging.INFO if is_unexpected_drain else logging.DEBUG,
            "ended group=%r code=%d why=%r",
            group,
            code,
            why,
        )
        if not self._is_stopping_to_regroup:
            lighthouse_knows = self._rendezvous[group].tell(NodeNews(exit_code=code, why=why))
            self._notifier.group_ended(code, why, is_known=lighthouse_knows)
        self._rendezvous[group].leave(why)
        self.stores.close(group)

    def _print_failures(self) -> None:
        """Print why the job has failed: the table of failed workers, and why each group ended."""
        failures = [failure for group in self._failures.values() for failure in group]
        if failures:
            sys.stderr.write("\n" + failure_table(self.settings.options.script, failures) + "\n")
            copy_error_file(
                first_failure(failures),
                self.settings.environment.get("TORCHELASTIC_ERROR_FILE", ""),
            )
        # Omit reasons that repeat why another node or group has ended, unless nothing else is left.
        firsthand = {
            why: groups
            for why, groups in self._ended_groups_by_reason.items()
            if why not in self._secondhand_reasons
        }
        for why, groups in (firsthand or self._ended_groups_by_reason).items():
            who = "" if groups[0] == WORLD else f"{_group_names(groups)}: "
            sys.stderr.write(f"everstep: {who}{why}\n")
        if self._groups_finished:
            sys.stderr.write(
                f"everstep: {_group_names(self._groups_finished)} finished: the training is "
                "complete\n"
            )
        if any(failure.status.code == CODE_USAGE for failure in failures):
            # The script may have refused options that were meant for `everstep run`.
            our_flags = {option.flag for option in OPTIONS}
            arguments = self.settings.options.script_args
            misplaced_flags = [word for word in arguments if word.partition("=")[0] in our_flags]
            if misplaced_flags:
                sys.stderr.write(
                    "everstep: options of `everstep run` go before the script: "
                    f"{' '.join(misplaced_flags)}\n"
                )
        sys.stderr.flush()

    # ---- rendezvous

    def _make_rendezvous(self, group: str) -> GroupRendezvous:
        """Return a group's link, not yet started. Its callbacks use the group's latest workers."""
        rendezvous = GroupRendezvous(self, group, self._target, self._queue.put)
        # The lighthouse can ask the agent for three things: to kill a worker that the job has left
        # behind (`on_fence`), to report on a worker's process (`vouch`), and to send the workers'
        # latest output (`show_logs`).
        rendezvous.on_fence = lambda worker: (
            self._workers[group].fence(worker) if group in self._workers else None
        )
        rendezvous.vouch = lambda worker: (
            self._workers[group].vouch(worker) if group in self._workers else ""
        )
        rendezvous.show_logs = lambda: (
            self._workers[group].output_tails() if group in self._workers else ""
        )
        rendezvous.on_incident = self._queue.put
        rendezvous.on_order = self._queue.put
        return rendezvous

    def _on_store_end(self, why: str) -> None:
        for group in self._rendezvous:
            self._queue.put(RoundOver(group, why))


def _log_report(report: Report) -> None:
    """Log the state machine's report as "event: name value, name value", without empty values."""
    fields = [
        f"{name} {value}" for name, value in report.fields.items() if value not in ("", False)
    ]
    line = f"{report.event}: {', '.join(fields)}" if fields else report.event
    log.log(logging.DEBUG if report.is_debug_only else logging.INFO, line)


def _group_names(groups: list[str]) -> str:
    word = "groups" if len(groups) > 1 else "group"
    return f"{word} {', '.join(groups)}"
