"""Runs the state machine of one job or rendezvous: writes its journal, and keeps effects in order.

An *effect* is an action that the machine returns, such as a message to send. The *journal* stores
the job's state (a *record*) across restarts of the lighthouse. The effect Persist writes a record
to the journal, and all later effects wait until that record is on disk.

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
from typing import Any, Generic, Protocol, TypeVar

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.lighthouse_state import JobConfig
from everstep.core.messages import (
    Close,
    Effect,
    JournalRecord,
    Log,
    Persist,
    Publish,
    Send,
    SendToNodes,
    Waiting,
)
from everstep.core.status.events import JobEvent
from everstep.lighthouse.journal import AnyJournal
from everstep.link.driver import Driver, Machine
from everstep.link.server import LinkServer
from everstep.settings.config import LighthouseSettings

WRITE_RETRY_S = 0.5
# A newly started lighthouse waits for a member to reconnect, even if the other members report it as
# gone. This is the timeout for a job with several lighthouses, which `settings.state` indicates.
# It is shorter than the default, since members then try to reconnect more often.
GONE_RETURN_OF_SEVERAL_S = 0.5
_REMEDIES = dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "free the disk")
# The Unix time at which 2026 began. A quorum id contains a number called its *epoch*. A restarted
# lighthouse avoids reusing ids by raising the epoch above the number of seconds since this time.
FIRST_DAY = 1_767_225_600
# The maximum epoch from the clock. It leaves room for later epochs even if the clock is far ahead.
CLOCK_EPOCH_MAX = 1 << 30
# An event's log line is repeated only after this time, unless its fields have changed.
LOG_REPEAT_S = 60.0

log = logging.getLogger("everstep.lighthouse")


class JobMachine(Machine[Any], Protocol):
    def start(self, now: float, /) -> list[Effect]: ...


MachineT = TypeVar("MachineT", bound=JobMachine)


def make_machine(
    job_id: str,
    settings: LighthouseSettings,
    record: JournalRecord | None,
    is_doubtful: bool,
    address: str = "",
    kind: type[LighthouseMachine] = LighthouseMachine,
) -> LighthouseMachine:
    """Return a job's state machine, with new random ids and the journal's last record.

    `is_doubtful` means that there is no record because the journal could not be read.
    """
    config = JobConfig(
        job_id=job_id,
        lighthouse=secrets.token_hex(8),
        history=secrets.token_hex(8),
        address=address,
        unix_time_at_zero=time.time() - time.monotonic(),
        min_replicas=settings.min_replicas,
        join_timeout_s=settings.join_timeout_s,
        heartbeat_interval_s=settings.heartbeat_interval_s,
        heartbeat_timeout_s=settings.heartbeat_timeout_s,
        link_grace_s=settings.link_grace_s,
        stuck_timeout_s=settings.stuck_timeout_s,
        stuck_floor_s=settings.stuck_floor_s,
        stuck_initial_s=settings.stuck_initial_s,
        gone_return_timeout_s=GONE_RETURN_OF_SEVERAL_S
        if settings.state
        else JobConfig.gone_return_timeout_s,
        ids_above=min(max(0, int(time.time() - FIRST_DAY)), CLOCK_EPOCH_MAX),
    )
    return kind(config, record, is_doubtful=is_doubtful)


class Job(Generic[MachineT]):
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
        on_crash: Callable[["Job[MachineT]", Exception], None],
        on_event: Callable[[JobEvent], None],
        journal: AnyJournal | None = None,
        executor: concurrent.futures.Executor | None = None,
    ) -> None:
        self.job_id = job_id
        self.machine = machine
        # The ids of the job's open links (connections). The dict serves as an ordered set.
        self.open_links: dict[int, None] = {}
        # The last record that is durable. Without a journal, each counts as durable at once.
        self.record: JournalRecord | None = None
        self._links = links
        self._journal = journal
        self._executor = executor
        self._on_crash = on_crash
        self._on_event = on_event
        self._driver: Driver[Any] = Driver(machine, self._perform, on_crash=self._crashed)
        # The effects that are still to be performed. An int is the sequence number of a Persist,
        # and blocks the queue until its record is durable. A future comes from `wait_durable`, and
        # is resolved when it reaches the front.
        self._queue: collections.deque[Effect | int | asyncio.Future[None]] = collections.deque()
        # The numbers of the newest Persist, and of the newest one that is durable.
        self._persists = 0
        self._durable = 0
        self._newest: JournalRecord | None = None
        self._writing: asyncio.Task[None] | None = None
        self._is_closed = False
        # For each event, the fields of its last log line and when that was logged.
        self._said: dict[str, tuple[dict[str, object], float]] = {}

    def start(self) -> None:
        if self._journal is not None and self._journal.doubt:
            why = "the job goes on from what its members know"
            log.warning("journal in doubt job=%s: %s; %s", self.job_id, self._journal.doubt, why)
        self._driver.run(self.machine.start)
        self._driver.attach(asyncio.get_running_loop())

    def receive(self, event: object) -> None:
        try:
            self._driver.receive(event)
        except Exception as error:
            # A bug that one job has met must not end the other jobs.
            self._crashed(error)

    async def wait_durable(self, timeout_s: float) -> bool:
        """Wait until everything so far is on disk and sent. Return False after `timeout_s`."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(done)
        self._advance()
        await asyncio.wait({done}, timeout=timeout_s)
        return done.done() and not done.cancelled()

    @property
    def is_over(self) -> bool:
        """True if nobody is connected, and the job remembers nothing that a member could need."""
        # `ended` means that every member has left on purpose. `current` is the job's quorum.
        return not self.open_links and (
            self.record is None or self.record.ended or self.record.current is None
        )

    @property
    def is_forgettable(self) -> bool:
        """True if the job may be dropped from memory.

        It must be over, or else have no open links and a journal that is up to date.
        """
        return self.is_over or (
            self._journal is not None and not self.open_links and not self._queue
        )

    async def close(self) -> None:
        """Send and write nothing more, and wait for a write that is running."""
        self.stop()
        if self._writing is not None:
            await asyncio.wait({self._writing})

    def stop(self) -> None:
        self._is_closed = True
        self._driver.close()
        for waiting in self._queue:
            if isinstance(waiting, asyncio.Future):
                waiting.cancel()
        self._queue.clear()

    # ---- effects, in order

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Persist):
                self._persists += 1
                self._newest = effect.record
                self._queue.append(self._persists)
            else:
                self._queue.append(effect)
        self._advance()

    def _advance(self) -> None:
        """Perform the queued effects. At a Persist that is not durable, stop and start a write."""
        while self._queue and not self._is_closed:
            head = self._queue[0]
            if isinstance(head, int) and head > self._durable:
                if self._journal is not None:
                    if self._writing is None:
                        self._writing = asyncio.get_running_loop().create_task(
                            self._write(self._journal)
                        )
                    return
                self.record = self._newest
                self._durable = self._persists
            self._queue.popleft()
            if isinstance(head, asyncio.Future):
                head.set_result(None)
            elif not isinstance(head, int):
                self._do(head)

    def _do(self, effect: Effect) -> None:
        match effect:
            case Send(message, links) | SendToNodes(message, links):
                self._links.send(message, links)
            case Close(link, reason):
                self._links.close_link(link, reason)
            case Publish(published):
                self._on_event(published)
                self._say(published.line.event, published.line.fields)
            case Log(event, fields):
                self._say(event, fields)
            case _:
                raise AssertionError(f"a lighthouse's machine returned {effect}")

    async def _write(self, journal: AnyJournal) -> None:
        """Try until the newest record is on disk, and then go on with the queued effects."""
        loop = asyncio.get_running_loop()
        while not self._is_closed:
            number = self._persists
            record = self._newest
            assert record is not None
            try:
                await loop.run_in_executor(self._executor, journal.write, record)
            except OSError as error:
                if self._is_closed:
                    break  # type: ignore[unreachable]
                self._say_not_written(journal, error)
                await asyncio.sleep(WRITE_RETRY_S)
                continue
            self.record = record
            self._durable = number
            break
        self._writing = None
        try:
            self._advance()
        except Exception as error:
            # As in `receive`, the bug ends only this job. Nobody would see this task's error.
            self._crashed(error)

    def _say_not_written(self, journal: AnyJournal, error: OSError) -> None:
        """Tell the log and all members that the journal cannot be written, so the job waits."""
        remedy = _REMEDIES.get(error.errno or 0, journal.remedy)
        fields: dict[str, object] = {"journal": str(journal), "error": str(error)}
        fields["remedy"] = f"{remedy}; the job waits meanwhile"
        is_news = self._say("journal not written", fields, logging.ERROR)
        if is_news:
            why = error.strerror or str(error)
            self._links.send(
                Waiting(f"the lighthouse cannot write its journal ({why}): {remedy}"),
                self.open_links,
            )

    def _crashed(self, error: Exception) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._driver.close()
            self._on_crash(self, error)

    # ---- for people

    def _say(self, event: str, fields: dict[str, object], level: int = logging.INFO) -> bool:
        """Log an event and return True, or return False if it has just logged the same line."""
        now = time.monotonic()
        fields_before, said_at = self._said.get(event, (None, 0.0))
        if fields == fields_before and now < said_at + LOG_REPEAT_S:
            return False
        self._said[event] = (fields, now)
        words = "".join(f" {key}={_plain(value)}" for key, value in fields.items())
        # The JSON log format shows these fields (logs.py).
        extra = {"everstep": {"event": event, "job_id": self.job_id, **fields}}
        log.log(level, "%s job=%s%s", event, _plain(self.job_id), words, extra=extra)
        return True


def _plain(value: object) -> str:
    """Return the value as text, quoted unless it is one word, so that it cannot fake a log line."""
    text = str(value)
    is_one_word = text != "" and text.isprintable() and not set(text) & set(' "=')
    return text if is_one_word else repr(text)
