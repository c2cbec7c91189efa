"""Runs the state machine of one job or rendezvous: writes its journal, and keeps effects in order.

The effect Persist writes a record to the journal, and all later effects wait until that record is
on disk.

Writes run in an executor, one at a time. Of the records that arrive meanwhile only the newest is
written, since each replaces the one before. Other jobs do not wait.
"""

import asyncio
import collections
import concurrent.futures
import errno
import logging
import secrets
import time
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from everstep.core.events import JobEvent, Publish
from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.messages import (
    Close,
    Effect,
    JournalRecord,
    Persist,
    Send,
    SendToNodes,
    Waiting,
)
from everstep.core.types import Log, OrderedSet
from everstep.lighthouse.journal import AnyJournal
from everstep.link.driver import Driver, Machine
from everstep.link.websocket.server import LinkServer
from everstep.settings.config import LighthouseSettings

WRITE_RETRY_S = 0.5
# A newly started lighthouse waits `JobConfig.suspect_reconnect_timeout_s` for a member that the
# others report as dead. This shorter time applies if there are *standbys*: lighthouses that are
# ready to take over. It suffices because members then try to reconnect more often
# (link/websocket/retries.py).
SUSPECT_RECONNECT_WITH_STANDBYS_S = 0.5
_REMEDIES = dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "free up disk space")
# A quorum id must never be used twice, even if a restarted lighthouse has an outdated journal. So
# the id begins with an epoch that grows with the clock. A restarted lighthouse counts the seconds
# since START_OF_2026 (a Unix time), and takes an epoch above that count.
START_OF_2026 = 1_767_225_600
# Those seconds are capped, so that a clock that is far ahead leaves room for later epochs.
CLOCK_EPOCH_MAX = 1 << 30
# An event's log line is repeated only after this time, unless its fields have changed.
LOG_REPEAT_S = 60.0

log = logging.getLogger("everstep.lighthouse")


class _PersistMark(NamedTuple):
    """Stands for a Persist in the queue. The effects behind it wait until its record is on disk."""

    # A job's Persist effects are numbered from 1.
    number: int


class JobMachine(Machine[Any], Protocol):
    def start(self, now: float, /) -> list[Effect]: ...


def make_machine(
    job_id: str,
    settings: LighthouseSettings,
    record: JournalRecord | None,
    is_journal_damaged: bool,
    address: str = "",
    kind: type[LighthouseMachine] = LighthouseMachine,
) -> LighthouseMachine:
    """Return a job's state machine, with new random ids and the journal's last record.

    `address` is this lighthouse's, for the commands that its messages suggest. `kind` is the
    machine's class, which is another under failover.
    """
    suspect_reconnect_timeout_s = JobConfig.suspect_reconnect_timeout_s
    # `settings.state` is the URL of an etcd, in which several lighthouses share their journals.
    has_standbys = bool(settings.state)
    if has_standbys:
        suspect_reconnect_timeout_s = SUSPECT_RECONNECT_WITH_STANDBYS_S
    config = JobConfig(
        job_id=job_id,
        record_id=secrets.token_hex(8),
        history=secrets.token_hex(8),
        address=address,
        token_file=settings.shown_token_file,
        unix_time_at_zero=time.time() - time.monotonic(),
        min_replicas=settings.min_replicas,
        join_timeout_s=settings.join_timeout_s,
        heartbeat_interval_s=settings.heartbeat_interval_s,
        heartbeat_timeout_s=settings.heartbeat_timeout_s,
        link_grace_s=settings.link_grace_s,
        stuck_timeout_s=settings.stuck_timeout_s,
        stuck_floor_s=settings.stuck_floor_s,
        stuck_initial_s=settings.stuck_initial_s,
        stuck_kill_timeout_s=settings.stuck_kill_timeout_s,
        suspect_reconnect_timeout_s=suspect_reconnect_timeout_s,
        ids_above=min(max(0, int(time.time() - START_OF_2026)), CLOCK_EPOCH_MAX),
    )
    return kind(config, record, is_journal_damaged=is_journal_damaged)


class Job[MachineT: JobMachine]:
    """One state machine and its links. It runs on the server's loop, except for journal writes.

    If `journal` is None, the records are kept in memory only. `on_event` gets the entries of the
    job's event log. `on_crash` is called at most once, if the state machine has a bug. After that
    the job can only be closed.
    """

    def __init__(
        self,
        job_id: str,
        machine: MachineT,
        links: LinkServer,
        on_crash: Callable[[Job[MachineT], Exception], None],
        on_event: Callable[[JobEvent], None],
        journal: AnyJournal | None = None,
        executor: concurrent.futures.Executor | None = None,
    ) -> None:
        self.job_id = job_id
        self.machine = machine
        # The ids of the job's open links (connections).
        self.open_links: OrderedSet[int] = OrderedSet()
        # The last record that is durable. Without a journal, each counts as durable at once.
        self.record: JournalRecord | None = None
        self._server = links
        self._journal = journal
        self._executor = executor
        self._on_crash = on_crash
        self._on_event = on_event
        self._driver: Driver[Any] = Driver(machine, self._enqueue, on_crash=self._handle_crash)
        # The effects that are still to be performed. A future comes from `wait_durable`, and is
        # resolved when it reaches the front.
        self._queue: collections.deque[Effect | _PersistMark | asyncio.Future[None]] = (
            collections.deque()
        )
        # The numbers of the newest Persist, and of the newest one that is durable. If Persists 2
        # and 3 arrive while 1 is being written, only 3 is written next, and that releases both.
        self._newest_number = 0
        self._durable_number = 0
        self._newest_record: JournalRecord | None = None
        self._write_task: asyncio.Task[None] | None = None
        self._is_closed = False
        # For each event, the fields of its last log line and when that was logged.
        self._last_logged: dict[str, tuple[dict[str, object], float]] = {}

    def start(self) -> None:
        if self._journal is not None and self._journal.why_lost:
            why = self._journal.why_lost
            outcome = "the job continues from the state that its members report"
            log.warning("journal in doubt job=%s: %s; %s", self.job_id, why, outcome)
        self._driver.run(self.machine.start)
        self._driver.attach(asyncio.get_running_loop())

    def receive(self, event: object) -> None:
        try:
            self._driver.receive(event)
        except Exception as error:
            # A bug that one job has met must not end the other jobs.
            self._handle_crash(error)

    async def wait_durable(self, timeout_s: float) -> bool:
        """Wait until everything so far is on disk and sent. Return False after `timeout_s`."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(done)
        self._drain_queue()
        await asyncio.wait({done}, timeout=timeout_s)
        return done.done() and not done.cancelled()

    @property
    def is_over(self) -> bool:
        """True if nobody is connected, and the job remembers nothing that a member could need."""
        if self.open_links:
            return False
        if self.record is None:
            return True
        have_all_left_on_purpose = self.record.ended
        has_quorum = self.record.current is not None
        return have_all_left_on_purpose or not has_quorum

    @property
    def is_forgettable(self) -> bool:
        """True if the job may be dropped from memory.

        That is so if the job is over. It is also so if nobody is connected and its journal is up to
        date, since the job can then be loaded again when a member comes back.
        """
        is_journal_current = self._journal is not None and not self._queue
        return self.is_over or (is_journal_current and not self.open_links)

    async def close(self) -> None:
        """Send and write nothing more, and wait for a write that is running."""
        self.stop()
        if self._write_task is not None:
            await asyncio.wait({self._write_task})

    def stop(self) -> None:
        """Stop the state machine, and drop the queued effects. Do not wait for a running write."""
        self._is_closed = True
        self._driver.close()
        for item in self._queue:
            if isinstance(item, asyncio.Future):
                item.cancel()
        self._queue.clear()

    # ---- effects, in order

    def _enqueue(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Persist):
                self._newest_number += 1
                self._newest_record = effect.record
                self._queue.append(_PersistMark(self._newest_number))
            else:
                self._queue.append(effect)
        self._drain_queue()

    def _drain_queue(self) -> None:
        """Perform the queued effects. At a Persist that is not durable, stop and start a write."""
        while self._queue and not self._is_closed:
            head = self._queue[0]
            if isinstance(head, _PersistMark) and head.number > self._durable_number:
                if self._journal is not None:
                    if self._write_task is None:
                        self._write_task = asyncio.get_running_loop().create_task(
                            self._write(self._journal)
                        )
                    return
                # Without a journal, the record counts as durable at once.
                self.record = self._newest_record
                self._durable_number = self._newest_number
            self._queue.popleft()
            if isinstance(head, asyncio.Future):
                head.set_result(None)
            elif not isinstance(head, _PersistMark):
                self._perform(head)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(message, links) | SendToNodes(message, links):
                self._server.send(message, links)
            case Close(link, reason):
                self._server.close_link(link, reason)
            case Publish(published):
                self._on_event(published)
                self._log_event(published.line.event, published.line.fields)
            case Log(event, fields):
                self._log_event(event, fields)
            case _:
                raise AssertionError(f"a lighthouse's machine returned {effect}")

    async def _write(self, journal: AnyJournal) -> None:
        """Try until the newest record is on disk, and then continue with the queued effects."""
        loop = asyncio.get_running_loop()
        while not self._is_closed:
            number = self._newest_number
            record = self._newest_record
            assert record is not None
            try:
                await loop.run_in_executor(self._executor, journal.write, record)
            except OSError as error:
                # The job may have been closed during the write, which mypy cannot see.
                if self._is_closed:
                    break  # type: ignore[unreachable]
                self._report_write_failure(journal, error)
                await asyncio.sleep(WRITE_RETRY_S)
                continue
            self.record = record
            self._durable_number = number
            break
        self._write_task = None
        try:
            self._drain_queue()
        except Exception as error:
            # Nobody reads this task's result, so a bug must be handled here, as in `receive`.
            self._handle_crash(error)

    def _report_write_failure(self, journal: AnyJournal, error: OSError) -> None:
        """Tell the log and all members that the journal cannot be written, so the job waits."""
        remedy = _REMEDIES.get(error.errno or 0, journal.remedy)
        fields: dict[str, object] = {"journal": str(journal), "error": str(error)}
        fields["remedy"] = f"{remedy}; the job waits meanwhile"
        was_logged = self._log_event("journal not written", fields, logging.ERROR)
        # The write is retried twice a second. Tell the members only as often as the log.
        if was_logged:
            why = error.strerror or str(error)
            self._server.send(
                Waiting(f"the lighthouse cannot write its journal ({why}): {remedy}"),
                self.open_links,
            )

    def _handle_crash(self, error: Exception) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._driver.close()
            self._on_crash(self, error)

    # ---- for people

    def _log_event(self, event: str, fields: dict[str, object], level: int = logging.INFO) -> bool:
        """Log an event and return True, or return False if it has just logged the same line."""
        now = time.monotonic()
        fields_before, logged_at = self._last_logged.get(event, (None, 0.0))
        if fields == fields_before and now < logged_at + LOG_REPEAT_S:
            return False
        self._last_logged[event] = (fields, now)
        words = "".join(f" {key}={_quote_if_needed(value)}" for key, value in fields.items())
        # The JSON log format shows these fields (logs.py).
        extra = {"everstep": {"event": event, "job_id": self.job_id, **fields}}
        log.log(level, "%s job=%s%s", event, _quote_if_needed(self.job_id), words, extra=extra)
        return True


def _quote_if_needed(value: object) -> str:
    """Return the value as text, quoted unless it is one word, so that it cannot fake a log line."""
    text = str(value)
    is_one_word = text != "" and text.isprintable() and not set(text) & set(' "=')
    return text if is_one_word else repr(text)
