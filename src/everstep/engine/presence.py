"""This process as a member of the job: its state machine, its link, and the servers that other members connect to."""

import asyncio
import contextlib
import dataclasses
import faulthandler
import logging
import os
import signal
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import Any
from urllib.parse import urlsplit

import torch

from everstep import __version__
from everstep.collectives.gloo import GlooProcessGroup
from everstep.collectives.nccl import NcclProcessGroup, ProcessGroupByDevice
from everstep.collectives.process_group import ReconfigurableProcessGroup
from everstep.collectives.sockets import route_to
from everstep.collectives.store import HostedStore
from everstep.collectives.votes import ProcessGroupWithVotes
from everstep.core.lighthouse.agents import DETAIL_CHARS_MAX, worker_name
from everstep.core.member.group import Follower
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import (
    AskToLeave,
    Beginning,
    CollectiveFailed,
    Leave,
    LinkDown,
    LinkUp,
    Outcome,
    ReplicaConfig,
    ReplicaEvent,
    TrainAlone,
)
from everstep.core.messages import (
    DONE,
    Activity,
    Cause,
    Effect,
    Exit,
    Goodbye,
    Log,
    Notice,
    Send,
    Sever,
    Tell,
    ToMember,
)
from everstep.core.types import Quorum, QuorumId, RefusalCode, host_and_port
from everstep.engine.siblings import Siblings
from everstep.engine.transports import open_transport, transport_for
from everstep.errors import (
    ConfigError,
    EverstepError,
    LighthouseRefused,
    LighthouseUnreachable,
    ReplicasDiffer,
)
from everstep.exit_codes import ExitCode
from everstep.inprocess.interrupt import fail_function
from everstep.link.auth import Credentials
from everstep.link.client import LinkClient
from everstep.link.dial import LinkTarget
from everstep.link.driver import Driver
from everstep.link.path_watch import LongWait, PathWatch
from everstep.logs import JobLog
from everstep.monitor.beats import here
from everstep.monitor.error_file import (
    forget_error,
    handled_error,
    is_failure,
    write_error,
    write_hang,
)
from everstep.recovery import Fetching, Place
from everstep.settings.config import ManagerSettings

log = logging.getLogger("everstep")

CLEAN_S = 30.0  # for a script that has raised an exception, and cleans up
EXIT_STUCK_S = 3.0  # it may stand still because nobody reads its stderr

# Sections
# for other ranks
WAITING, REDUCTION, VOTE = "everstep:waiting", "everstep:reduction", "everstep:vote"
RECOVERY, EVALUATION = "everstep:recovery", "everstep:evaluation"
BY_ACTIVITY = {Activity.WAITING: WAITING, Activity.RECOVERING: RECOVERY}


class Presence:
    """A context manager. With a lighthouse it joins the job; without one it trains alone and opens no socket."""

    def __init__(self, settings: ManagerSettings, replica: ReplicaConfig, host: str | None) -> None:
        self._settings = settings
        self.group_rank, self.group_size = settings.group.rank, settings.group.size
        # Separates the process groups that the ranks of a replica group form in one quorum.
        self.rank_prefix = f"rank{self.group_rank}" if self.group_rank > 0 else ""
        # the address of a follower's recovery transport; the leader's is in the quorum
        self.own_recovery = ""
        self.steps_file = StepsFile(settings.steps_file)
        # Not what settings alone say: a child that inherited the environment is another process.
        self._worker = worker_name(settings.worker, os.getpid()) if settings.worker else ""
        workers = (self._worker,) if self._worker else ()
        # "": a notebook
        script = Path(getattr(sys.modules["__main__"], "__file__", None) or "").name
        self._config = dataclasses.replace(
            replica,
            workers=workers,
            script=script,
            releases=(__version__,),
            drain_grace_s=settings.drain_grace_s,
        )
        self.log = JobLog(log, self._where)
        self._host = host
        self.token = settings.token or b""  # empty: on loopback alone, which config sees to
        self.changed = threading.Condition(threading.RLock())
        self.group = ProcessGroupWithVotes(GlooProcessGroup())
        self.transport = transport_for(settings.recovery_transport)
        self._replica: Replica | Follower | None = None
        self._driver: Driver[Any] | None = None
        self._client: LinkClient[ToMember] | None = None
        self._store: HostedStore | None = None
        self._fetch: Fetching | None = None
        self._severed: QuorumId | None = None  # the latest
        self._paths = PathWatch(self._long_wait, self._no_answer)
        self._error: Exception | None = None
        # the incident under way, and since when
        self._noticed: tuple[Quorum, dict[str, object], float] | None = None
        self.phases = Phases()
        # The other ranks of this replica group, if it has several.
        self.siblings: Siblings | None = None
        self.leaves_alone = False  # asked to leave, and there is nobody to tell

    @property
    def replica(self) -> Replica | Follower:
        """Read it under `changed`."""
        assert self._replica is not None, "start the Manager first: `with es.Manager() as manager`"
        return self._replica

    # ---- start and end

    def __enter__(self) -> "Presence":
        forget_error()  # of a Manager before this one
        try:
            self._start()
        except BaseException:
            self._close_servers()
            raise
        return self

    def _start(self) -> None:
        lighthouse = self._settings.lighthouse
        if lighthouse is None:
            self._begin(self._config)
            self.feed(TrainAlone("alone"))
            return
        host = self._host or address_towards(lighthouse)
        url = self._open_servers(host)
        self._store = HostedStore(host, self.token)
        self._begin(dataclasses.replace(self._config, store=self._store.address, recovery=url))
        credentials = Credentials(job_id=self._settings.job_id, token=self._settings.token)
        target = LinkTarget(
            url=lighthouse,
            credentials=credentials,
            connect_timeout_s=self._settings.connect_timeout_s,
            tls_ca=self._settings.tls_ca,
        )
        self._client = LinkClient(target, self)
        self._client.start()
        try:
            while not self._client.wait_open(self._settings.connect_timeout_s + 10.0):
                if not self._client.waits_for_upgrade:
                    raise LighthouseUnreachable(
                        f"the link to {lighthouse} neither opened nor failed; is this host stopped?"
                    )
        except BaseException:
            self._client.close()
            raise

    def _open_servers(self, host: str) -> str:
        """Open what every rank has. Returns the address of its live state."""
        group: ReconfigurableProcessGroup = GlooProcessGroup(bind_host=host, threads=2)
        if self._settings.backend == "nccl":
            device = torch.device(
                "cuda", torch.cuda.current_device() if torch.cuda.is_available() else 0
            )
            group = ProcessGroupByDevice(
                group, NcclProcessGroup(device, environ=self._settings.nccl_environment)
            )
        self.group = ProcessGroupWithVotes(group)
        place = Place(
            host=host,
            token=self._settings.token or b"",
            timeout_s=self._settings.collective_timeout_s,
        )
        return open_transport(self.transport, place)

    def _machine(self, config: ReplicaConfig) -> Replica | Follower:
        return Replica(config)

    def _begin(self, config: ReplicaConfig) -> None:
        self._replica = self._machine(config)
        self._replica.ledger.begin(time.monotonic())
        self.steps_file.open()
        self._driver = Driver(
            self._replica, self._perform, lock=self.changed, on_crash=self.on_failed
        )

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        farewell = None
        if error is None:
            self.steps_file.finish()
        try:
            if (
                error is None
                or isinstance(error, KeyboardInterrupt | ReplicasDiffer)
                or not is_failure(error)
            ):
                self._leave(DONE if error is None else type(error).__name__)
            else:
                farewell = Goodbye(
                    f"{type(error).__name__}: {error}"[:DETAIL_CHARS_MAX], is_failure=True
                )
        finally:
            if error is not None:  # before the others hear of it: theirs are consequences
                write_error(error, error.__traceback__)
            self.phases.end()
            if self._client is not None:
                self._client.close(farewell)
            self._close_servers()

    def _leave(self, reason: str) -> None:
        if self._client is not None:
            self.feed(Leave(reason))

    def _close_servers(self) -> None:
        self.steps_file.close()
        if self._driver is not None:
            self._driver.close()
        self.group.close()
        self.transport.close()
        if self._store is not None:
            self._store.close()

    # ---- what the training thread does, for the lighthouse and for the rank monitor

    def mark(self, activity: Activity) -> None:
        self.replica.mark(activity, time.monotonic())
        self.phases.mark(activity)

    def evaluate(self) -> None:
        """A forward pass in eval mode begins."""
        self.replica.evaluate(time.monotonic())
        self.phases.evaluate()

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """While it is open nobody calls this member stuck."""
        self.replica.open_section(name, time.monotonic())
        try:
            yield
        finally:
            self.replica.close_section(time.monotonic())

    # ---- either thread

    def feed(self, event: ReplicaEvent) -> None:
        assert self._driver is not None
        self._driver.receive(event)

    def ask_to_leave(self, grace_s: float) -> None:
        """Any thread, and signal handlers: it takes no lock, since the interrupted thread may hold it."""
        if self._client is not None:
            self._client.call(lambda: self.feed(AskToLeave(grace_s)))
        else:
            self.leaves_alone = True

    def run(self, call: Callable[[float], list[Effect]]) -> None:
        """Call the state machine under the lock with the current time."""
        assert self._driver is not None
        self._driver.run(call)

    def _perform(self, effects: list[Effect]) -> None:
        """Runs under the lock and never blocks."""
        for effect in effects:
            match effect:
                case Send(message, _):
                    if self._client is not None:
                        self._client.send(message)
                case Sever(up_to):
                    self._severed = up_to
                    self.group.abort(up_to)
                    if self._fetch is not None:
                        self._fetch.abort()
                case Log(event, fields):
                    self._log(event, fields)
                case Exit(reason):
                    _end_script(reason)
                case Tell(message):
                    self._tell(message)
                case _:
                    raise AssertionError(f"a member's machine returned {effect}")
        self.changed.notify_all()

    def _log(self, event: str, fields: dict[str, object]) -> None:
        """Log the details at debug level, and one line per failure, unless an agent logs that for all its workers."""
        if self.log.isEnabledFor(logging.DEBUG):
            text = " ".join(f"{name}={value}" for name, value in fields.items())
            extra = {"everstep": {"event": event, **fields, "member": str(self.replica.member)}}
            self.log.debug("%s %s member=%s", event, text, self.replica.member, extra=extra)
        if event == "nothing left to do":
            self.log.warning("%s", fields["detail"])
        if event == "operator needed":
            self.log.warning("%s", fields["why"])
        if event == "joined within an iteration":
            text = (
                "a group has waited %d steps for the beginning of an iteration, and joins now. If your loop has "
                "several optimizers, let manager.current_step() say whose turn it is"
            )
            self.log.warning(text, fields["steps"])
        # a warning: it explains the script's end where nobody has set up logging
        if event == "left":
            then = (
                "the others go on" if fields["others"] else "no other group stays, so the job ends"
            )
            self.log.warning(
                "this group leaves the job at step %d, as asked; %s", fields["step"], then
            )
        quorum = self.replica.quorum
        if self._worker or quorum is None:
            return
        if event == "notice":
            self._noticed = quorum, fields, time.monotonic()
        elif event == "granted" and self._noticed is not None:
            (before, notice, at), self._noticed = self._noticed, None
            gone = ", ".join(m.replica_id for m in before.member_ids if not quorum.is_member(m))
            how = "left" if notice["cause"] == Cause.LEFT.value else "died"
            took_ms = (time.monotonic() - at) * 1000
            if gone:
                text = "group %s %s (%s); others went on after %.0f ms, 0 steps lost"
                self.log.info(text, gone, how, notice["detail"], took_ms)

    def _where(self) -> tuple[str, str, int, int]:
        step = self._replica.step if self._replica is not None else 0
        return (
            self._settings.job_id,
            self._config.replica_id,
            self._settings.group.rank,
            max(step, 0),
        )

    # ---- with the other ranks of the replica group (group_presence.py); a group of one has nobody to tell

    def begin_batch(self) -> Beginning:
        """The batch that the script begins; the same on every rank."""
        with self.changed:
            return self.replica.beginning()

    def agree(self, outcome: Outcome) -> Outcome:
        """How the batch ended; the same on every rank."""
        return outcome

    def _tell(self, message: object) -> None:
        raise AssertionError(f"nobody to tell {message}")

    @contextlib.contextmanager
    def fetching(self, fetch: Fetching, quorum_id: QuorumId) -> Iterator[Fetching]:
        """While the block runs, a freeze aborts `fetch`. So does one that came just before."""
        with self.changed:
            self.check()
            self._fetch = fetch
            if self._severed is not None and quorum_id <= self._severed:
                fetch.abort()
        try:
            with self.section("state"):
                yield fetch
        finally:
            with self.changed:
                self._fetch = None

    def check(self) -> None:
        """Raise the error that ended this member's part in the job. Training thread, with or without the lock."""
        if self._error is not None:
            raise self._error
        refusal = self.replica.refusal
        if refusal is not None and refusal.code is RefusalCode.REPLICAS_DIFFER:
            raise ReplicasDiffer(refusal.detail)
        if refusal is not None:
            raise LighthouseRefused(refusal.code, refusal.detail)

    # ---- LinkHandler: the link's thread

    def on_start(self, loop: asyncio.AbstractEventLoop) -> None:
        assert self._driver is not None
        self._driver.attach(loop)
        self._paths.attach(loop)

    def on_open(self) -> None:
        self.feed(LinkUp())

    def on_message(self, message: ToMember) -> None:
        assert self._driver is not None
        if isinstance(message, Notice) and self.replica.member in message.victims:
            # A script that cleans up for long, before it leaves the Manager, looks stuck. Its agent gives it time.
            error = handled_error()
            write_error(error, error.__traceback__ if error is not None else None)
        self._driver.receive(message)

    def on_close(self, detail: str) -> None:  # noqa: ARG002 - the client has logged it
        self.feed(LinkDown())

    def _long_wait(self) -> LongWait | None:
        with self.changed:
            replica = self.replica
            since = replica.waits_since if isinstance(replica, Replica) else None
            if since is None or replica.quorum is None or replica.rank is None:
                return None
            now = time.monotonic()
            return LongWait(
                quorum_id=replica.quorum.id,
                since=since,
                waited_s=now - since,
                probe_after_s=replica.probe_after_s,
                rank=replica.rank,
                addresses=tuple(host_and_port(m.store) for m in replica.quorum.members),
            )

    def _no_answer(self, quorum_id: QuorumId, details: Mapping[int, str]) -> None:
        """Report it, so that the lighthouse opens a round, which ends the collective that this process waits in."""
        for rank, detail in details.items():
            self.feed(CollectiveFailed(quorum_id, rank, detail, is_unreachable=True))

    def on_failed(self, error: Exception) -> None:
        """The training thread raises the error at its next check."""
        with self.changed:
            self._error = error
            quorum = self.replica.quorum
            if not isinstance(error, EverstepError) and quorum is not None:
                self.group.abort(quorum.id)  # a bug: let nobody wait for this member
            self.changed.notify_all()


def _end_script(reason: str) -> None:
    """Runs on the link's thread. If the training thread is stuck: print all stacks, tell the agent, end the process."""
    if fail_function(reason):  # it is called again
        return
    cleans_up = handled_error() is not None
    ending = threading.Timer(CLEAN_S if cleans_up else EXIT_STUCK_S, os._exit, (ExitCode.STUCK,))
    ending.daemon = True
    ending.start()
    if cleans_up:
        return
    sys.stderr.write(f"everstep: this process ends, because {reason}; its threads are here:\n")
    sys.stderr.flush()
    faulthandler.dump_traceback(sys.__stderr__ or 2, all_threads=True)
    write_hang(reason)  # last: it reads the script's lines, perhaps from the file system that hangs
    os._exit(ExitCode.STUCK)


def address_towards(lighthouse: str) -> str:
    """This host's address in the (first) lighthouse's network, where other members reach it, too."""
    parts = urlsplit(lighthouse.split(",")[0])
    host = parts.hostname or ""
    try:
        return route_to((host, parts.port or 80))
    except OSError as error:
        raise ConfigError(
            f"the lighthouse's host {host!r} is unknown or unreachable: {error}"
        ) from error


class Phases:
    """What the training thread does for the Manager, as sections: the rank monitor watches a script that adds nothing.

    At most one of ours is open; none while the script computes. Training thread.
    """

    def __init__(self) -> None:
        self._open = ""
        # for other groups, on whatever node: the lighthouse finds the one that is stuck
        for name in (REDUCTION, VOTE):
            here.describe(name, waits=True, is_judged=True)
        # for groups that start again, however long that takes them
        here.describe(WAITING, waits=True, is_mixed=True)
        here.describe(RECOVERY, is_mixed=True)

    def mark(self, activity: Activity) -> None:
        self.enter(BY_ACTIVITY.get(activity, ""))

    def enter(self, name: str) -> None:
        """Close the open section and open this one; "" opens none."""
        if name == self._open:
            return
        if self._open:
            here.end(self._open)
        self._open = ""
        if name:
            with contextlib.suppress(ConfigError):  # that of another Manager in this thread
                here.start(name)
                self._open = name

    def evaluate(self) -> None:
        """A forward pass in eval mode begins, on any thread: the time outside of sections starts again."""
        with here.section(EVALUATION):
            here.heartbeat()

    def step_ended(self) -> None:
        here.heartbeat()

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """A section of the script's own, by `Manager.section`. It may be open already, and have any name."""
        here.describe(name, is_mixed=True)
        is_ours = False
        with contextlib.suppress(ConfigError):
            here.start(name)
            is_ours = True
        try:
            yield
        finally:
            if is_ours:
                here.end(name)

    def end(self) -> None:
        """Stop watching: the Manager has ended."""
        with contextlib.suppress(ConfigError):
            self.enter("")
        here.put_away((WAITING, REDUCTION, VOTE, RECOVERY, EVALUATION))


STEPS = struct.Struct("<QQ?")


class StepsFile:
    """How many steps this process has committed, which the last one was, and whether its training is done.

    The agent reads it after the process's end, and gives restarts back to a group that makes progress
    (core/restarts/restart_policy.py). `path` "": no agent, nothing is written. A write costs a microsecond; one that
    fails is the last.
    """

    def __init__(self, path: str) -> None:
        self._steps = 0
        self._path = path
        self._fd = -1

    def open(self) -> None:
        if self._path and self._fd < 0:
            try:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
                os.ftruncate(self._fd, STEPS.size)  # no longer empty: there is a Manager
            except OSError as error:
                log.warning("the agent cannot see this process's progress: %s", error)

    def count(self, step: int) -> None:
        """One more step is committed; it is the job's `step`th."""
        self._steps += 1
        self._write(STEPS.pack(self._steps, step, False), 0)

    def finish(self) -> None:
        """The script has left its Manager by itself."""
        self._write(b"\1", STEPS.size - 1)

    def _write(self, data: bytes, at: int) -> None:
        if self._fd >= 0:
            try:
                os.pwrite(self._fd, data, at)
            except OSError:
                self.close()

    def close(self) -> None:
        if self._fd >= 0:
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = -1


class DrainOnSigterm:
    """Handles the signals while installed, unless the script has a handler of its own.

    A second SIGTERM ends the process as usual. SIGUSR1 is an early warning and may come again.
    """

    def __init__(self, ask: Callable[[], None]) -> None:
        self._ask = ask
        self._installed: list[int] = []
        self._pid = 0

    def install(self) -> None:
        """Works only on the main thread, and only for signals that the script does not handle itself."""
        if threading.current_thread() is threading.main_thread():
            free = (signal.SIGTERM, signal.SIGUSR1)
            self._installed = [
                number for number in free if signal.getsignal(number) is signal.SIG_DFL
            ]
            self._pid = os.getpid()
            for number in self._installed:
                signal.signal(number, self._on_signal)

    def remove(self) -> None:
        if threading.current_thread() is threading.main_thread():
            while self._installed:
                signal.signal(self._installed.pop(), signal.SIG_DFL)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGTERM:
            self._installed.remove(number)
            signal.signal(number, signal.SIG_DFL)
        if os.getpid() != self._pid:  # a forked child inherits the handler, and is no member
            if number == signal.SIGTERM:
                os.kill(os.getpid(), number)
            return
        self._ask()
        with contextlib.suppress(OSError):  # nobody holds the other end
            name = signal.Signals(number).name
            os.write(2, f"everstep: {name}: this group leaves at the next step boundary\n".encode())
