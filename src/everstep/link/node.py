"""A node's connection to its rendezvous: blocking calls over a link that has a thread of its own.

An agent is the user: `next_round` until there is one, then run the workers until `needs_new_round`. Nothing is polled:
what the lighthouse has to say arrives by itself, and `wait_changed` wakes up.
"""

import asyncio
import functools
import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from everstep.compat.releases import CloseScope as CloseScope
from everstep.compat.releases import round_store, takes_close_scope
from everstep.core.lighthouse.agents import worker_name
from everstep.core.rendezvous.node import NodeMachine, NodeStage, Report
from everstep.core.rendezvous.node_messages import (
    Fence,
    FromNode,
    Incident,
    LogsShown,
    NodeHealth,
    NodeHeartbeat,
    NodeRefusal,
    NodeSpec,
    NodeWelcome,
    RendezvousClosed,
    RoundInfo,
    ShowLogs,
    ToNode,
    Vouched,
    VouchFor,
    WorkerEnded,
)
from everstep.core.types import RendezvousRound
from everstep.errors import (
    ConfigError,
    LighthouseUnreachable,
    NodeExcluded,
    NodeNeededElsewhere,
    RendezvousEnded,
    RendezvousTimedOut,
)
from everstep.link import codec
from everstep.link.client import LinkClient
from everstep.link.dial import LinkTarget

LEAVE_S = 2.0
SAY_AFTER_S = 2.0  # without news, while a node waits for a round

log = logging.getLogger("everstep.rendezvous")


@functools.cache  # once: each replica group of a node has a client
def _say_spare() -> None:
    log.warning("waiting: this node is a spare, and takes the place of the first that fails")


class NodeClient:
    """One node of one (job, group). `start` first; then any method from any thread, one `next_round` at a time.

    Set `on_fence` and `vouch` before `start` where there are workers to speak for. Both are given a name, perhaps of a
    worker that is not this node's, on the link's thread, and must not block or raise. `on_fence` ends the worker; its
    end is then reported as any other. `vouch` returns the state of its process: a letter as in /proc, "" when it is
    gone. `on_incident` is given each
    failure in the job, there too. `show_logs` returns the end of what the workers have written, and may take its time.
    """

    def __init__(self, target: LinkTarget, group: str, spec: NodeSpec) -> None:
        self.target = target
        self.on_fence: Callable[[str], object] = lambda _: None
        self.vouch: Callable[[str], str] = lambda _: ""
        self.on_incident: Callable[[Incident], object] = lambda _: None
        self.show_logs: Callable[[], str] = lambda: ""
        self._changed = threading.Condition()
        self._machine = NodeMachine(group, spec)  # under the condition, as all below
        self._client: LinkClient[ToNode] = LinkClient(target, self, codec.decode_to_node)
        self._beating: asyncio.Task[None] | None = None
        self._error: Exception | None = None
        # The tokens of the workers that were started with a pid, by their names on the link.
        self._tokens: dict[str, str] = {}
        self._closed_at: float | None = None  # since when a link that was open is lost

    def __enter__(self) -> "NodeClient":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def start(self) -> None:
        """Returns at once. The link connects in the background, and again whenever it is lost."""
        self._client.start()

    def leave(self, reason: str = "") -> None:
        """Leave the rendezvous if it can be reached. Never blocks; a call that does raises RendezvousEnded."""
        with self._changed:
            self._error = self._error or RendezvousEnded("this node has left")
            self._say(self._machine.leave(reason))
            self._changed.notify_all()

    def shutdown(self, reason: str = "") -> None:
        """Leave, and end the link and its thread."""
        self.leave(reason)
        self._client.close(None, LEAVE_S)

    # ---- rounds

    def next_round(self, open_store: Callable[[], str], restarts: int = 0) -> RoundInfo:
        """Leave the round this node is in, and wait for the next to be complete. Blocks.

        `restarts`: of the group's workers after failures, as far as this node knows; `RoundInfo` has what all know.

        `open_store` is called on this thread if this node is to host the round's store; it returns `host:port`.
        Raises RendezvousTimedOut, RendezvousEnded, NodeExcluded,
        ConfigError, LighthouseRefused and LighthouseUnreachable.
        """
        with self._changed:
            self._raise_if_refused()
            self._raise_if_closed()
            self._say(self._machine.join(restarts))
            is_said = False
            while True:
                self._raise_if_refused()
                if self._machine.stage is NodeStage.IDLE:
                    self._raise_if_closed()
                if self._machine.stage is NodeStage.MEMBER:
                    assert self._machine.last is not None
                    return self._machine.last
                if self._machine.stage is NodeStage.IDLE:
                    # A round was complete and over before this thread woke up.
                    self._say(self._machine.join())
                host = self._machine.host
                if host is not None:
                    self._host(host, open_store)
                    continue
                if (
                    not self._changed.wait(min(SAY_AFTER_S, self._wait_max_s() or SAY_AFTER_S))
                    and not is_said
                ):
                    is_said = self._say_who_is_missing()

    def _say_who_is_missing(self) -> bool:
        """Log which nodes are missing. Returns False without a link: why there is none matters more."""
        spec = self._machine.spec
        if not self.is_open:
            return False
        if spec.any_group and spec.max_nodes == 1:
            _say_spare()
        elif spec.any_group:
            log.warning(
                "waiting: a replica group needs %d nodes; if all groups have them, this one is a spare",
                spec.min_nodes,
            )
        elif spec.min_nodes > 1:
            log.warning(
                "waiting for other nodes: this job needs %d; start it on each, with the same --rdzv-id and address",
                spec.min_nodes,
            )
        elif spec.max_nodes == 1:
            log.warning(
                "waiting: another node runs this already, and this one is its spare; a replica group of its own needs "
                "another --replica-group-id"
            )
        return True

    def _host(self, round_: RendezvousRound, open_store: Callable[[], str]) -> None:
        """Open the round's store. Called under the lock, which is released meanwhile."""
        self._changed.release()
        try:
            address = open_store()
        finally:
            self._changed.acquire()
        self._say(self._machine.hosted(round_, address))

    def _wait_max_s(self) -> float | None:
        """How long to wait at most. Raises if the lighthouse was away for the whole join timeout."""
        if self._closed_at is None:  # for the first link the target has a timeout of its own
            return None
        left = self._closed_at + self._machine.spec.join_timeout_s - time.monotonic()
        if left <= 0:
            raise LighthouseUnreachable(
                f"no lighthouse at {self.target.url} for {self._machine.spec.join_timeout_s:g} s while this node "
                "waits for a round: start it again, or correct the endpoint"
            )
        return left

    def leave_round(self, reason: str = "") -> bool:
        """End the round that this node is in; all may join the next. Returns False without a link."""
        with self._changed:
            self._say(self._machine.leave(reason))
            self._changed.notify_all()
            return self.is_open

    def store(self, info: RoundInfo) -> Any:
        """Return a `torch.distributed.Store` of this round, in the TCPStore that rank 0 has opened."""
        return round_store(info.store, str(info.round))

    def stand(self, health: NodeHealth) -> None:
        """Report this node's health in its round. When all healthy nodes have FINISHED, the rendezvous is closed."""
        with self._changed:
            self._say(self._machine.stand(health))

    @property
    def is_registered(self) -> bool:
        """The lighthouse knows this node and hears it."""
        return self._machine.is_registered

    @property
    def needs_new_round(self) -> bool:
        """The round is over, or the next has room for nodes that wait. False without a link."""
        with self._changed:
            self._raise_if_refused()
            return self._machine.needs_new_round

    def is_in(self, info: RoundInfo) -> bool:
        """Whether this round is still valid and has this node, as far as it knows."""
        with self._changed:
            self._raise_if_refused()
            last = self._machine.last
            return (
                self._machine.stage is NodeStage.MEMBER
                and last is not None
                and last.round == info.round
            )

    @property
    def is_open(self) -> bool:
        """Whether the link to the lighthouse is open."""
        return self._client.is_open

    @property
    def waiting(self) -> int:
        """How many nodes wait that have room in the next round; 0 without a link."""
        with self._changed:
            self._raise_if_refused()
            return self._machine.waiting if self.is_open else 0

    @property
    def why_dissolved(self) -> str:
        return self._machine.why_dissolved

    def wait_changed(self, is_wanted: Callable[["NodeClient"], bool], timeout_s: float) -> bool:
        """Wait until `is_wanted(self)` is true; it is checked after every change. Returns False after `timeout_s`."""
        with self._changed:
            return self._changed.wait_for(lambda: is_wanted(self), timeout_s)

    def poke(self) -> None:
        """Make `wait_changed` check again, because something else has changed."""
        with self._changed:
            self._changed.notify_all()

    # ---- closing

    @property
    def closed(self) -> RendezvousClosed | None:
        return self._machine.closed

    @takes_close_scope
    def close(self, reason: str = "", timeout_s: float = 2.0) -> bool:
        """Close the rendezvous for all nodes. Returns whether the lighthouse confirmed it in time."""
        with self._changed:
            if self._machine.closed is not None:
                return True
            self._say(self._machine.close(reason))
            if not self.is_open:
                return False
            return self._changed.wait_for(lambda: self._machine.closed is not None, timeout_s)

    # ---- workers

    def worker_started(self, worker: str, pid: int | None = None) -> None:
        """It runs, under this name (`worker_name`); none is used twice. Any thread; never blocks.

        With `pid`, `worker` is its EVERSTEP_WORKER, here and in all other calls and callbacks.
        """
        name = worker if pid is None else worker_name(worker, pid)
        with self._changed:
            if name != worker:
                self._tokens[name] = worker
            self._say(self._machine.worker_started(name))

    def worker_ended(self, worker: str, detail: str, *, is_clean: bool = False) -> None:
        """It has ended, for certain; `detail` says how: "SIGKILL", "exit code 1", "out of memory".

        The others go on without it from here on: say it as early as it is known. It is said again after every
        reconnect; of one that was not started here nothing is said. `is_clean`: it exited with 0. Any thread; never
        blocks.
        """
        with self._changed:
            name = next((name for name, token in self._tokens.items() if token == worker), worker)
            self._tokens.pop(name, None)
            self._say(self._machine.worker_ended(WorkerEnded(name, detail, is_clean)))

    def report(self, report: Report) -> bool:
        """For the job's events and its nodes' logs; an ExcludeNode keeps this node out from its next join on.

        Any thread; never blocks. False: there is no lighthouse, and the next one will hear of it.
        """
        with self._changed:
            messages = self._machine.report(report)
            self._say(messages)
            return bool(messages)

    def _answer_logs(self, number: int) -> None:
        self._client.send(LogsShown(number, self.show_logs()))

    # ---- the link's thread

    def on_start(self, loop: asyncio.AbstractEventLoop) -> None: ...

    def on_open(self) -> None:
        with self._changed:
            self._closed_at = None
            self._say(self._machine.link_up())
            self._changed.notify_all()

    def on_message(self, message: ToNode) -> None:
        match message:
            case VouchFor(worker):
                self._client.send(Vouched(worker, self.vouch(self._tokens.get(worker, worker))))
            case Fence(worker):
                self.on_fence(self._tokens.get(worker, worker))
            case ShowLogs(number):
                # A thread of its own: a file system that hangs must not silence this node.
                threading.Thread(target=self._answer_logs, args=(number,), daemon=True).start()
            case Incident():
                self.on_incident(message)
            case _:
                self._hear(message)

    def _hear(self, message: ToNode) -> None:
        with self._changed:
            was = self._machine.stage
            self._say(self._machine.receive(message))
            if isinstance(message, NodeWelcome):
                self._stop_beating()
                self._beating = asyncio.get_running_loop().create_task(
                    self._beat(message.heartbeat_interval_s)
                )
            if was is NodeStage.MEMBER and self._machine.stage is NodeStage.IDLE:
                why = self._machine.why_dissolved or (
                    self._machine.refusal.detail if self._machine.refusal else ""
                )
                log.info("round over node=%s reason=%r", self._machine.spec.node_id, why)
            self._changed.notify_all()

    def on_close(self, detail: str) -> None:  # noqa: ARG002
        self._stop_beating()
        with self._changed:
            self._closed_at = time.monotonic()
            self._machine.link_down()
            self._changed.notify_all()

    def on_failed(self, error: Exception) -> None:
        with self._changed:
            self._error = error
            self._changed.notify_all()

    async def _beat(self, interval_s: float) -> None:
        while True:
            await asyncio.sleep(interval_s)
            self._client.send(NodeHeartbeat())

    def _stop_beating(self) -> None:
        if self._beating is not None:
            self._beating.cancel()

    # ---- under the lock

    def _say(self, messages: list[FromNode]) -> None:
        for message in messages:
            self._client.send(message)

    def _raise_if_refused(self) -> None:
        if self._error is not None:
            raise self._error
        refusal = self._machine.take_refusal()
        if refusal is None:
            return
        match refusal.code:
            case NodeRefusal.EXCLUDED:
                admit = self.target.command("nodes", "admit", self._machine.spec.excluded_as)
                raise NodeExcluded(f"{refusal.detail}. Repair it, then `{admit}`")
            case NodeRefusal.NEEDED_ELSEWHERE:
                raise NodeNeededElsewhere(refusal.detail)
            case NodeRefusal.TIMEOUT:
                raise RendezvousTimedOut(refusal.detail)
            case NodeRefusal.NODE_ID_TAKEN | NodeRefusal.BAD_CONFIG:
                raise ConfigError(refusal.detail)

    def _raise_if_closed(self) -> None:
        closed = self._machine.closed
        if closed is not None:
            raise RendezvousEnded(closed.reason, was_spare=closed.was_spare)

    @property
    def link_address(self) -> str:
        """This host's address as the lighthouse's network sees it; "" without a link."""
        return self._client.local_host
