"""Holds the files of in-memory checkpoints open, so that they outlive the workers.

The workers write, replicate and read the files (everstep/memory/). Neither the files nor the socket
have a name in a file system, so the kernel frees them when the job ends, however it ends.
"""

import contextlib
import logging
import os
import secrets
import signal
import socket
import struct
import threading
import time
from collections.abc import Callable

import msgspec

from everstep.core.error_kinds import is_communication_error, is_crash
from everstep.core.memory.inventory import Inventory
from everstep.core.memory.messages import (
    Begin,
    Choice,
    Commit,
    Drop,
    FailureKind,
    GetHoldings,
    GetNode,
    GetStepRecord,
    Keep,
    Log,
    Node,
    Open,
    Part,
    Request,
    Update,
)
from everstep.core.node_news import MemoryNews, NodeNews
from everstep.core.rendezvous.node_messages import RoundInfo
from everstep.launcher.config.settings import JobSettings, RunAs
from everstep.launcher.workers.report import CODES_OF_SIGNALS, Failure
from everstep.net.local_messages import receive_with_file, send_with_file
from everstep.settings.worker_environment import MEMORY_KEEPER

# A worker that has connected sends its request at once, unless it is suspended.
REQUEST_TIMEOUT_S = 30.0
BACKLOG = 1024
# Unchanged news is repeated at this interval, for a lighthouse that has restarted.
NEWS_INTERVAL_S = 10.0
WARNINGS_MAX = 5
_PEER_CREDENTIALS = struct.Struct("iII")
_decoder = msgspec.msgpack.Decoder(Request)

log = logging.getLogger("everstep.launcher")


class MemoryKeeper:
    """Serves the workers of this node on a thread, one request per connection."""

    def __init__(self, settings: JobSettings) -> None:
        self._settings = settings
        self._id = secrets.token_hex(8)
        self._listener: socket.socket | None = None
        self._thread = threading.Thread(target=self._serve, name="everstep-memory", daemon=True)
        self._is_closing = threading.Event()
        # Only the thread uses the descriptors: those of the parts, and of each stage's step count.
        self._files: dict[tuple[str, Part], int] = {}
        self._step_files: dict[str, int] = {}
        # The lock guards the remaining fields.
        self._lock = threading.Lock()
        self._inventory = Inventory()
        self._round = ""
        self._find_host: Callable[[], str] = socket.getfqdn
        self._is_restart = False
        self._logged: set[str] = set()
        self._news: MemoryNews | None = None
        self._saved_at: dict[str, float] = {}
        self._news_due_at = 0.0

    def prepare(self, round_: RoundInfo, find_host: Callable[[], str], *, is_restart: bool) -> None:
        """Get ready for new workers. `find_host` returns this node's address, and may be slow."""
        with self._lock:
            self._round = str(round_.round)
            self._find_host = find_host
            self._is_restart = is_restart
            self._inventory.note_new_workers()
            self._logged.clear()
            self._news = None
        if self._listener is None:
            self._listener = socket.socket(socket.AF_UNIX)
            self._listener.bind(f"\0everstep-{self._id}")
            self._listener.listen(BACKLOG)
            self._thread.start()

    def variables(self) -> dict[str, str]:
        return {MEMORY_KEEPER: f"everstep-{self._id}"} if self._listener is not None else {}

    def note_failure(self, failure: Failure) -> bool:
        """Return whether a resume from memory may have caused this failure of the workers."""
        kind = _kind_of(failure, writes_errors=self._settings.run_as is not RunAs.COMMAND)
        with self._lock:
            return self._inventory.note_failure(kind, f"rank {failure.rank}: {failure.cause}")

    def take_news(self) -> NodeNews | None:
        """Return what the lighthouse should be told now, if anything."""
        now = time.monotonic()
        with self._lock:
            if self._news is None or now < self._news_due_at:
                return None
            self._news_due_at = now + NEWS_INTERVAL_S
            saved_at = self._saved_at.get(self._news.name)
            age_s = None if saved_at is None else now - saved_at
            news = msgspec.structs.replace(self._news, age_s=age_s)
            return NodeNews(round=self._round, memory=news)

    def close(self) -> None:
        if self._listener is not None:
            self._is_closing.set()
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()
            self._listener.close()
        for descriptor in (*self._files.values(), *self._step_files.values()):
            os.close(descriptor)

    # ---- the thread

    def _serve(self) -> None:
        assert self._listener is not None
        while not self._is_closing.is_set():
            # A worker may die at any point of its request.
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                if _user_of(connection) == os.geteuid():
                    connection.settimeout(REQUEST_TIMEOUT_S)
                    self._handle(connection)

    def _handle(self, connection: socket.socket) -> None:
        request, received = receive_with_file(connection, _decoder)
        name = request.name
        answer: object = None
        attached = None
        with self._lock:
            stages = self._inventory.stages
            match request.message:
                case GetNode():
                    answer = self._describe_node()
                case GetHoldings():
                    answer = self._inventory.holdings(name, self._reached(name))
                case GetStepRecord(part):
                    answer = stages[name].step_records.get(part, b"")
                case Open(part):
                    answer = stages[name].parts.get(part)
                    attached = self._files.get((name, part))
                case update:
                    self._update(name, update)
            held = {(each, part) for each, stage in stages.items() for part in stage.parts}
        # Freeing a large file takes a while, so that happens outside the lock.
        if received is not None:
            self._store(request, received)
        for key in self._files.keys() - held:
            os.close(self._files.pop(key))
        send_with_file(connection, answer, attached)

    def _describe_node(self) -> Node:
        token = self._settings.token or b""
        return Node(id=self._id, host=self._find_host(), token=token, is_restart=self._is_restart)

    def _store(self, request: Request, descriptor: int) -> None:
        if isinstance(request.message, Keep):
            key = (request.name, request.message.part)
            replaced = self._files.get(key)
            self._files[key] = descriptor
        else:
            replaced = self._step_files.get(request.name)
            self._step_files[request.name] = descriptor
        if replaced is not None:
            os.close(replaced)

    def _reached(self, name: str) -> int:
        if name not in self._step_files:
            return 0
        return int.from_bytes(os.pread(self._step_files[name], 8, 0), "little")

    def _update(self, name: str, update: Update) -> None:
        if isinstance(update, Log):
            self._log(name, update)
            return
        self._inventory.apply(name, update)
        match update:
            case Begin(choice):
                self._announce(name, choice)
            case Commit(checkpoint, age_s):
                self._saved_at[name] = time.monotonic() - age_s
                self._change_news(name, step=checkpoint.step)
            case Drop():
                self._change_news(name, step=None)

    def _announce(self, name: str, choice: Choice) -> None:
        step = None if choice.checkpoint is None else choice.checkpoint.step
        repeated = choice.reached - (step or 0)
        warnings = self._news.warnings if self._news is not None else ()
        self._news = MemoryNews(name=name, generation=choice.generation, warnings=warnings)
        self._change_news(name, step=step, resumed_at=step, repeated=repeated)
        if step is not None:
            steps = "1 step is" if repeated == 1 else f"{repeated:,} steps are"
            text = f"resuming from the in-memory checkpoint of step {step:,}; {steps} repeated"
            self._log(name, Log(text))
        elif choice.reason:
            text = f"the script resumes from its own checkpoint, if any, and not from memory: {choice.reason}"
            self._log(name, Log(text, is_warning=True))

    def _log(self, name: str, line: Log) -> None:
        text = f"{name}: {line.text}" if name else line.text
        if text in self._logged:
            return
        self._logged.add(text)
        log.log(logging.WARNING if line.is_warning else logging.INFO, "%s", text)
        if line.is_warning:
            news = self._news = self._news or MemoryNews(name=name)
            self._change_news(news.name, warnings=(*news.warnings, text)[-WARNINGS_MAX:])

    def _change_news(self, name: str, **fields: object) -> None:
        """Change the news, which is about the latest training stage."""
        if self._news is not None and self._news.name == name:
            self._news = msgspec.structs.replace(self._news, **fields)
            self._news_due_at = 0.0


def _user_of(connection: socket.socket) -> int:
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    _, user, _ = _PEER_CREDENTIALS.unpack(packed)
    return int(user)


def _kind_of(failure: Failure, *, writes_errors: bool) -> FailureKind:
    """Classify a failure. Under `--no-python`, a worker writes no file about its exception."""
    if failure.was_asked_to_end:
        return FailureKind.NONE
    stack = failure.raised.stack if failure.raised is not None else ""
    # A failure has a detail if the agent has killed the worker, as it does after a hang.
    if failure.detail or failure.status.code in CODES_OF_SIGNALS or is_crash(stack):
        return FailureKind.KILLED
    # NCCL's watchdog aborts a rank whose collective has failed.
    has_aborted = not stack and failure.status.signal == signal.SIGABRT
    if failure.is_caused_by_peer or has_aborted or is_communication_error(stack):
        return FailureKind.COMMUNICATION
    has_raised = bool(stack) if writes_errors else bool(failure.status.code)
    return FailureKind.RAISED if has_raised else FailureKind.KILLED
