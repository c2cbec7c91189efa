"""Runs a lighthouse's state machines, of jobs and of rendezvous: writes the journal, and keeps effects in order.

Effects after a Persist wait until that record is on disk. Writes run in an executor, one at a time. Records that arrive
meanwhile are written together, since each replaces the one before. Other jobs do not wait.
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
from everstep.lighthouse.etcd import EtcdJournal
from everstep.lighthouse.journal import Journal
from everstep.link.driver import Driver, Machine
from everstep.link.server import LinkServer
from everstep.settings.config import LighthouseSettings

WRITE_RETRY_S = 0.5
GONE_RETURN_OF_SEVERAL_S = 0.5  # links to several lighthouses are tried more often
_REMEDIES = dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "free the disk")
FIRST_DAY = 1_767_225_600  # 2026 began; epochs count the seconds since then
# A clock that is wrong by decades must leave room for later epochs.
CLOCK_EPOCH_MAX = 1 << 30
LOG_REPEAT_S = 60.0  # an unchanged line of the same event is said again after this time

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
) -> LighthouseMachine:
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
    return LighthouseMachine(config, record, is_doubtful=is_doubtful)


class Job(Generic[MachineT]):
    """One machine and its links. Runs on the server's loop, except the journal's writes. `journal` None: memory only.

    `on_crash` is called at most once, if the state machine has a bug. After that it can only be closed. `on_event` gets
    the entries of the job's event log.
    """

    def __init__(
        self,
        job_id: str,
        machine: MachineT,
        links: LinkServer,
        on_crash: Callable[["Job[MachineT]", Exception], None],
        on_event: Callable[[JobEvent], None],
        journal: Journal | EtcdJournal | None = None,
        executor: concurrent.futures.Executor | None = None,
    ) -> None:
        self.job_id = job_id
        self.machine = machine
        self.open_links: dict[int, None] = {}
        # the last one that is durable, or would be on a disk
        self.record: JournalRecord | None = None
        self._links = links
        self._journal = journal
        self._executor = executor
        self._on_crash = on_crash
        self._on_event = on_event
        self._driver: Driver[Any] = Driver(machine, self._perform, on_crash=self._crashed)
        # A number: wait for that Persist. A future: somebody waits until all before it is done.
        self._queue: collections.deque[Effect | int | asyncio.Future[None]] = collections.deque()
        self._persists = 0
        self._durable = 0
        self._newest: JournalRecord | None = None
        self._writing: asyncio.Task[None] | None = None
        self._is_closed = False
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
            # Boundary between jobs: a bug that one of them met must not end the others.
            self._crashed(error)

    async def wait_durable(self, timeout_s: float) -> bool:
        """Wait until everything so far is on disk and sent. Returns False if it takes too long."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(done)
        self._advance()
        await asyncio.wait({done}, timeout=timeout_s)
        return done.done() and not done.cancelled()

    @property
    def is_over(self) -> bool:
        """Nobody is connected, and the job remembers nothing that a member could need."""
        return not self.open_links and (
            self.record is None or self.record.ended or self.record.current is None
        )

    @property
    def is_forgettable(self) -> bool:
        """The job can be dropped from memory: the journal has everything for whoever connects next."""
        return self.is_over or (
            self._journal is not None and not self.open_links and not self._queue
        )

    async def close(self) -> None:
        """Send and write nothing more. Waits for a write that is running."""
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
        while self._queue and not self._is_closed:
            head = self._queue[0]
            if isinstance(head, int) and head > self._durable:
                if self._journal is not None:
                    if self._writing is None:
                        self._writing = asyncio.get_running_loop().create_task(
                            self._write(self._journal)
                        )
                    return
                self.record, self._durable = self._newest, self._persists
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

    async def _write(self, journal: Journal | EtcdJournal) -> None:
        """Write until the record that is newest now is on disk."""
        loop = asyncio.get_running_loop()
        while not self._is_closed:
            number, record = self._persists, self._newest
            assert record is not None
            try:
                await loop.run_in_executor(self._executor, journal.write, record)
            except OSError as error:
                self._say_not_written(journal, error)
                await asyncio.sleep(WRITE_RETRY_S)
                continue
            self.record, self._durable = record, number
            break
        self._writing = None
        try:
            self._advance()
        except Exception as error:
            # The same boundary: a task's error has no caller.
            self._crashed(error)

    def _say_not_written(self, journal: Journal | EtcdJournal, error: OSError) -> None:
        """The journal cannot be written, so the job must not decide anything. Tell everybody, and keep trying."""
        remedy = _REMEDIES.get(error.errno or 0, journal.remedy)
        fields: dict[str, object] = {"journal": str(journal), "error": str(error)}
        if self._say(
            "journal not written",
            fields | {"remedy": f"{remedy}; the job waits meanwhile"},
            logging.ERROR,
        ):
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
        """Log a change. Returns False if it just repeats the last line about the same event."""
        now = time.monotonic()
        fields_before, said_at = self._said.get(event, (None, 0.0))
        if fields == fields_before and now < said_at + LOG_REPEAT_S:
            return False
        self._said[event] = (fields, now)
        words = "".join(f" {key}={_plain(value)}" for key, value in fields.items())
        extra = {"everstep": {"event": event, "job_id": self.job_id, **fields}}  # for JSON logs
        log.log(level, "%s job=%s%s", event, _plain(self.job_id), words, extra=extra)
        return True


def _plain(value: object) -> str:
    """The value as one word, or quoted: text from a client must not look like another log line."""
    text = str(value)
    return text if text.isprintable() and text and not set(text) & set(' "=') else repr(text)
