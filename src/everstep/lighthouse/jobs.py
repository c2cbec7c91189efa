"""The jobs that a lighthouse serves: routes clients' messages and operators' requests to them.

A job's state machine is started when its first link opens. After a bug it is started again from the
last record in its journal.

A job stays in memory after its links have closed. Only when the lighthouse has reached its limit of
jobs does it drop an idle one, to make room for a new one.
"""

import asyncio
import concurrent.futures
import functools
import logging
import time
from collections.abc import Callable
from typing import Any

from everstep.core.events import EventKind, JobEvent
from everstep.core.failover.messages import Course, DuplicateJob
from everstep.core.job_mode import WORLD
from everstep.core.lighthouse.lighthouse import (
    DrainGroup,
    DuplicateSeen,
    KeepState,
    LighthouseMachine,
    LinkMessage,
    StartNewHistory,
)
from everstep.core.messages import JournalRecord, LinkClosed, Refused, ToLighthouse
from everstep.core.node_reports import LastWrite
from everstep.core.status.alarms import Alarms, Answer, Ask
from everstep.core.status.incidents import Reason
from everstep.core.status.memory_status import about_stop
from everstep.core.status.summary import graphs
from everstep.core.stragglers import measurement
from everstep.core.types import RefusalCode
from everstep.errors import ConfigError
from everstep.lighthouse.event_stream import EventStreams
from everstep.lighthouse.exclusion import exclude_node
from everstep.lighthouse.job import Job, make_machine
from everstep.lighthouse.journal import Journals
from everstep.lighthouse.orders import STOPPED, Orders, ToAgent
from everstep.lighthouse.rendezvous import RendezvousServer
from everstep.link.websocket.server import LinkServer
from everstep.settings.config import LighthouseSettings

# The timeout for writing the journal after an operator's request.
DURABLE_TIMEOUT_S = 5.0
# The number of journals that can be written at the same time.
JOURNAL_WRITERS = 4
# Alarms are evaluated from a summary of at most this many groups, the unhealthy ones first.
ALARM_ROWS_MAX = 20
# This long after a join, the lighthouse forgets the groups that new ones have replaced. Finding
# them costs as much as a status request.
TIDY_AFTER_S = 30.0

# Makes a job's state machine from the job's id, the settings, its last record, and whether its
# journal was found damaged.
NewMachine = Callable[[str, LighthouseSettings, JournalRecord | None, bool], LighthouseMachine]

LighthouseJob = Job[LighthouseMachine]

log = logging.getLogger("everstep.lighthouse")


class NotDurable(Exception):
    """The job has accepted the request, but has not written it to its journal yet."""


class Jobs:
    """Passes the events of members' links to their jobs.

    The LinkServer (link/websocket/server.py) calls `admit`, `on_opened`, `on_message` and
    `on_closed`. The links of agents go to `rendezvous` instead.

    If `journals` is None, the jobs have no journals and are kept in memory only. Under failover,
    `proxies` returns the agents' addresses, beginning with the agent that runs this lighthouse.
    """

    def __init__(
        self,
        settings: LighthouseSettings,
        journals: Journals | None,
        new_machine: NewMachine = make_machine,
        proxies: Callable[[], tuple[str, ...]] = lambda: (),
    ) -> None:
        self._settings = settings
        self._new_machine = new_machine
        self._journals = journals
        self._proxies = proxies
        self._server: LinkServer | None = None
        self._jobs: dict[str, LighthouseJob] = {}
        # The job of each open link, by the link's number.
        self._job_of: dict[int, LighthouseJob] = {}
        # Without journals, a job that crashed starts again from these records.
        self._records_of_crashed: dict[str, JournalRecord] = {}
        # The jobs that were started from a record, and when. For a short time after that, each
        # rendezvous of such a job waits for its nodes to reconnect (rendezvous.py).
        self.restored_at: dict[str, float] = {}
        self.rendezvous = RendezvousServer(settings, self)
        # The tasks that close dropped or crashed jobs. A job cannot start again until it is closed.
        self._closing: dict[str, asyncio.Task[None]] = {}
        # For each job, the orders to its agents (such as kill or restart), and its alarms for
        # people. They are kept outside of the `Job`, so they survive a crash of its state machine,
        # as the agents' links do.
        self._orders: dict[str, Orders] = {}
        self._alarms: dict[str, Alarms] = {}
        self._tidy_timers: dict[str, asyncio.TimerHandle] = {}
        self.streams = EventStreams(self._status_of, settings.events_kept_max)
        self._executor = concurrent.futures.ThreadPoolExecutor(JOURNAL_WRITERS, "everstep-journal")

    def attach(self, server: LinkServer) -> None:
        self._server = server
        self.rendezvous.attach(server)

    async def close(self) -> None:
        """Stop every state machine."""
        for timer in self._tidy_timers.values():
            timer.cancel()
        self.streams.close()
        self.rendezvous.close()
        for orders in self._orders.values():
            orders.close()
        jobs = list(self._jobs.values())
        self._jobs.clear()
        self._job_of.clear()
        for job in jobs:
            await job.close()
        if self._closing:
            await asyncio.wait(self._closing.values())
        self._executor.shutdown()

    def status(self) -> dict[str, dict[str, object]]:
        found = {job_id: self._status_of(job_id) or {} for job_id in self._jobs}
        return {
            job_id: {**status, "summary": self._summarize(job_id, status)}
            for job_id, status in found.items()
        }

    def summary(self, job_id: str, rows_max: int | None) -> dict[str, object] | None:
        """Return one job's summary for the dashboard, with its speed and loss over time.

        Return None if the job is not served.
        """
        status = self._status_of(job_id)
        if status is None:
            return None
        summary = self._summarize(job_id, status, rows_max)
        return {**summary, **graphs(status), "doors": status["doors"]}

    def alarms(self, job_id: str, ask: Ask) -> Answer:
        """Return the job's due alarms, and mark them as sent. An unknown job raises LookupError."""
        self._require_job(job_id)
        summary = self._summarize(job_id, self._status_of(job_id) or {}, ALARM_ROWS_MAX)
        return self._alarms.setdefault(job_id, Alarms()).answer(ask, summary, time.monotonic())

    def measure(self, job_id: str, asker: str, *, is_last: bool) -> measurement.Answer:
        """Answer one request of `everstep stragglers`. Raises LookupError."""
        self._require_job(job_id)
        if is_last:
            self.orders(job_id).registry.measurement.release(asker)
            return measurement.Answer()
        return self.orders(job_id).measure(asker, self._status_of(job_id) or {})

    def note_last_write(self, job_id: str, write: LastWrite) -> None:
        """Take in an exiting agent's report. An unknown job raises LookupError."""
        self._require_job(job_id)
        self.orders(job_id).registry.record_last_write(write, time.monotonic())

    def _summarize(
        self, job_id: str, status: dict[str, object], rows_max: int | None = None
    ) -> dict[str, object]:
        """Return the job's summary.

        Building it also finds the groups that new ones have replaced. The job's state machine, its
        registry of nodes and its rendezvous are told to forget those.
        """
        summary = self.streams.summary(job_id, status, rows_max)
        if replaced := set(self.streams.take_replaced(job_id)):
            self._jobs[job_id].machine.forget_groups(replaced)
            for group in replaced:
                self.orders(job_id).registry.forget(group)
                self.rendezvous.forget_group(job_id, group)
        return summary

    def _tidy(self, job_id: str) -> None:
        """Forget the job's replaced groups, also if nobody asks for its status."""
        del self._tidy_timers[job_id]
        self.summary(job_id, rows_max=0)

    def orders(self, job_id: str) -> Orders:
        if job_id not in self._orders:
            self._orders[job_id] = Orders(self._send_order, job_id)
        return self._orders[job_id]

    def _send_order(self, order: ToAgent, links: list[int]) -> None:
        assert self._server is not None
        self._server.send(order, links)

    def exchange_courses(self, job_id: str, duplicate: DuplicateJob | None) -> Course | None:
        """Tell the job whether it must halt for a duplicate, and return how far it has trained."""
        job = self._jobs.get(job_id)
        if job is None:
            return None
        job.receive(DuplicateSeen(duplicate))
        return job.machine.course()

    def trains(self, history: str) -> bool:
        """Return whether any served job is still training the history with this id."""
        return any(job.machine.trains(history) for job in self._jobs.values())

    def names(self) -> list[str]:
        return list(self._jobs)

    def _status_of(self, job_id: str) -> dict[str, object] | None:
        job = self._jobs.get(job_id)
        if job is None:
            return None
        now = time.monotonic()
        return {
            **job.machine.status(now),
            "links": len(job.open_links),
            "doors": list(self._proxies()),
            "agents": self.orders(job_id).registry.status(now),
            "rendezvous": self.rendezvous.status(job_id),
            "excluded_nodes": self.rendezvous.excluded(job_id),
        }

    async def operate(
        self, request: str, job_id: str, name: str, *, is_forced: bool = False
    ) -> str:
        """Do what an operator asks for, and return a sentence that says what will happen.

        `name` is the group or node that the request is about. `is_forced` allows a kill or a
        restart even if no other group holds the job's state.

        Raises LookupError if the request does not apply, and NotDurable if it was accepted but is
        not in the journal in time.
        """
        job = self._require_job(job_id)
        # These are the quorum's groups, and the groups outside it that may still hold state.
        members_and_absent = job.machine.members()
        orders = self.orders(job_id)
        status: Any = self._status_of(job_id)
        grace_s = job.machine.drain_grace_s()
        # A case that passes an event to the job sets `answer`, and waits for the journal below.
        match request:
            case "kill":
                return orders.kill(name, status, is_forced=is_forced)
            case "restart":
                answer = orders.restart(name, status, is_forced=is_forced)
                self.streams.note_restart(job_id, name, Reason.RESTART)
                return answer
            case "drain" if not members_and_absent and orders.registry.groups() == [WORLD]:
                raise LookupError(
                    f"job {job_id!r} has no replica groups. To take a node out of it, run "
                    "`everstep nodes exclude NODE`"
                )
            # A group that does not train reaches no step boundary, so its agent must end it.
            case "drain" if name not in members_and_absent:
                if outsider_answer := orders.drain_outsider(name, status, grace_s):
                    return outsider_answer
                known = ", ".join(members_and_absent) or "none"
                raise LookupError(
                    f"no group {name!r} in the quorum of job {job_id!r}; its groups: {known}"
                )
            # The job waits for this absent group, so draining it declares it dead.
            case "drain" if job.machine.is_missed(name, time.monotonic()):
                job.receive(DrainGroup(name))
                answer = f"group {name} is removed: the job does not wait for it any more"
            case "drain":
                job.receive(DrainGroup(name))
                orders.end_if_drain_hangs(name, functools.partial(self._status_of, job_id), grace_s)
                answer = (
                    f"group {name} leaves at a step boundary; if it is the last one, it waits "
                    "(a minute by default) for another group to take over its state, and if none "
                    "does, the job ends"
                )
            case "keep" if not job.machine.can_keep(name, time.monotonic()):
                choice = job.machine.status(time.monotonic())["choice"]
                raise LookupError(
                    f"group {name!r} holds none of the states to choose from: {choice}"
                    if choice
                    else f"job {job_id!r} has no split brain, so there is nothing to choose"
                )
            case "keep":
                job.receive(KeepState(name))
                answer = f"the state of group {name} is kept; the other groups will copy it"
            case "stop":
                orders.stop(members_and_absent, status, grace_s)
                # With `--replica-groups auto`, nodes may still wait for a group assignment.
                was_assigning = self.rendezvous.stop_assigning(job_id, STOPPED)
                for group in members_and_absent:
                    job.receive(DrainGroup(group, is_stop=True))
                answer = "every group leaves at a step boundary, and the job ends"
                groups_with_agents = orders.registry.groups()
                if not members_and_absent and groups_with_agents:
                    answer = "the workers are asked to exit, and the job ends"
                    if (memory := status["agents"]["memory"]) is not None:
                        answer = about_stop(memory)
                elif not members_and_absent and was_assigning:
                    answer = "no group is running, and the waiting nodes exit"
                if waits := job.machine.status(time.monotonic())["waits"]:
                    answer += f"; but the job is currently waiting: {waits}"
            case "exclude-node":
                return exclude_node(name, status, orders, job.machine.min_replicas())
            case "admit-node":
                self.rendezvous.admit_node(job_id, name)
                return f"node {name} may rejoin"
            case "new-history" if not status["members"] and orders.discard_memory_checkpoints():
                job.receive(StartNewHistory())
                if status["agents"]["memory"] is not None:
                    self.streams.note_restart(job_id, WORLD, Reason.NEW_HISTORY)
                answer = (
                    "any in-memory checkpoints are discarded, and stored ones are set aside: workers "
                    "that use them restart, and the script resumes by itself"
                )
            case "new-history":
                job.receive(StartNewHistory())
                answer = "the state is discarded: groups that hold it exit, and those without it start over"
            case "rollback":
                answer = self._roll_back(job, has_members=bool(members_and_absent))
            case _:
                raise LookupError(f"there is no request {request!r}")
        if not await job.wait_durable(DURABLE_TIMEOUT_S):
            raise NotDurable(
                "the request was received, but the lighthouse cannot write its journal; its log "
                "says why. Repeat the request once that is fixed"
            )
        return answer

    def _require_job(self, job_id: str) -> LighthouseJob:
        if job_id not in self._jobs:
            raise LookupError(f"no job {job_id!r} here; jobs: {', '.join(self._jobs) or 'none'}")
        return self._jobs[job_id]

    def _roll_back(self, job: LighthouseJob, *, has_members: bool) -> str:
        """Have all groups begin again from the checkpoint, and return the answer."""
        # The orders go first, so that no agent takes the end of its workers for a failure.
        restarted = self.orders(job.job_id).restart_all()
        if restarted:
            self.streams.note_restart(job.job_id, WORLD, Reason.ROLLBACK)
        job.receive(StartNewHistory())
        if restarted:
            return "all groups restart; this does not count toward the restart limit"
        if has_members:
            return "all groups exit: restart them, unless their launcher does"
        return "start it with its usual command"

    # ---- links

    def admit(self, job_id: str) -> Refused | None:
        """Start the job if it does not run yet. Return a refusal if it cannot be served."""
        if self._settings.jobs and job_id not in self._settings.jobs:
            served = ", ".join(self._settings.jobs)
            detail = f"job {job_id!r} is not served here, only {served}: check EVERSTEP_JOB_ID"
            return Refused(RefusalCode.WRONG_JOB, detail)
        if job_id in self._jobs:
            return None
        if job_id in self._closing:
            detail = f"the lighthouse is about to reload job {job_id!r}; retry in a moment"
            return Refused(RefusalCode.BUSY, detail)
        if len(self._jobs) >= self._settings.jobs_max and not self._drop_idle_job():
            detail = (
                f"the lighthouse serves {len(self._jobs)} jobs, its limit; "
                f"start another one for job {job_id!r}"
            )
            return Refused(RefusalCode.BUSY, detail)
        try:
            self._start(job_id)
        except ConfigError as error:
            log.error("job not started job=%r reason=%s", job_id, error)
            return Refused(RefusalCode.BAD_CONFIG, str(error))
        return None

    def on_opened(self, link: int, job_id: str) -> None:
        job = self._jobs.get(job_id)
        # The job may have crashed or been dropped since `admit` accepted this client.
        if job is None:
            assert self._server is not None
            self._server.close_link(link, "the lighthouse is about to reload this job")
            return
        self._job_of[link] = job
        job.open_links.add(link)

    def on_message(self, link: int, message: ToLighthouse) -> None:
        job = self._job_of.get(link)
        if job is not None:
            job.receive(LinkMessage(link, message))

    def on_closed(self, link: int, detail: str) -> None:
        job = self._job_of.pop(link, None)
        if job is not None:
            job.open_links.discard(link)
            job.receive(LinkClosed(link, detail))

    def on_agent_event(self, job_id: str, event: LinkMessage | LinkClosed) -> None:
        """Pass an agent's report on its workers, or the end of the agent's link, to the job."""
        job = self._jobs.get(job_id)
        if job is not None:
            job.receive(event)

    # ---- a job's life

    def _start(self, job_id: str) -> None:
        assert self._server is not None
        journal = self._journals.journal(job_id) if self._journals is not None else None
        record = journal.load() if journal is not None else self._records_of_crashed.get(job_id)
        is_journal_damaged = journal is not None and bool(journal.why_lost)
        machine = self._new_machine(job_id, self._settings, record, is_journal_damaged)
        append_to_event_log = self.streams.begin(job_id)
        publish = functools.partial(self._publish, job_id, append_to_event_log)
        if record is not None:
            self.restored_at[job_id] = time.monotonic()
        job = Job(
            job_id, machine, self._server, self._handle_crash, publish, journal, self._executor
        )
        self._jobs[job_id] = job
        job.start()
        # After a crash of the job, its agents are still connected, and do not report their workers
        # again. So the new state machine gets their last reports from here.
        for message in self.rendezvous.last_worker_reports(job_id):
            job.receive(message)

    def _publish(self, job_id: str, append: Callable[[JobEvent], None], event: JobEvent) -> None:
        append(event)
        if event.joined and job_id not in self._tidy_timers:
            loop = asyncio.get_running_loop()
            self._tidy_timers[job_id] = loop.call_later(TIDY_AFTER_S, self._tidy, job_id)
        if event.kind is EventKind.JOB_ENDED:
            # A group that is busy outside the quorum may never notice, so its agent must end it.
            machine = self._jobs[job_id].machine
            grace_s = machine.drain_grace_s()
            spared = self.streams.left_behind(job_id) if machine.has_finished else ()
            self.orders(job_id).job_ended(lambda: self._status_of(job_id), grace_s, spared)

    def _drop_idle_job(self) -> bool:
        """Drop a job that nobody is connected to, and return False if there is none.

        A job that is over is dropped rather than one that may come back.
        """
        idle = [
            job
            for job in self._jobs.values()
            if job.is_forgettable and not self.rendezvous.has_nodes(job.job_id)
        ]
        if not idle:
            return False
        job = next((job for job in idle if job.is_over), idle[0])
        del self._jobs[job.job_id]
        self.restored_at.pop(job.job_id, None)
        self._records_of_crashed.pop(job.job_id, None)
        self.streams.forget(job.job_id)
        self.rendezvous.forget(job.job_id)
        self._alarms.pop(job.job_id, None)
        if orders := self._orders.pop(job.job_id, None):
            orders.close()
        self._begin_closing(job)
        return True

    def _begin_closing(self, job: LighthouseJob) -> None:
        task = asyncio.get_running_loop().create_task(job.close())
        self._closing[job.job_id] = task
        task.add_done_callback(lambda _: self._closing.pop(job.job_id, None))

    def _handle_crash(self, job: LighthouseJob, error: Exception) -> None:
        """Remove a job that has met a bug, and close its links.

        When its members connect again, the job starts again from its last record, as it does after
        a crash of the whole lighthouse.
        """
        log.error(
            "job crashed job=%r; it restarts from its last record", job.job_id, exc_info=error
        )
        assert self._server is not None
        if self._jobs.get(job.job_id) is job:
            del self._jobs[job.job_id]
        if job.record is not None and self._journals is None:
            self._records_of_crashed[job.job_id] = job.record
        for link in list(job.open_links):
            self._job_of.pop(link, None)
            self._server.close_link(link, "internal error in the lighthouse; reloading this job")
        self._begin_closing(job)
