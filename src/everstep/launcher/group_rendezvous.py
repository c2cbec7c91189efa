"""A group's rendezvous as its agent uses it: calls that never block, and events from a thread that waits for rounds."""

import dataclasses
import logging
import queue
import secrets
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import msgspec

from everstep.core.rendezvous.node_messages import ExcludeNode, RoundInfo
from everstep.core.restarts.restart_policy import (
    CODE_DRAINED,
    Closed,
    Joined,
    JoinFailed,
    LinkChanged,
    NodesWait,
    RestartEvent,
    RoundOver,
)
from everstep.errors import EverstepError, NodeNeededElsewhere, RendezvousEnded
from everstep.launcher.workers import shares_store
from everstep.link.dial import LinkTarget
from everstep.link.node import NodeClient
from everstep.settings.config import is_loopback

if TYPE_CHECKING:
    from everstep.launcher.agent import Agent

REASON_CHARS_MAX = 1000
WATCH_S = 3600.0  # of waiting for news; then again
LEAVE_S = 10.0
EXCLUDE_S = 10.0

log = logging.getLogger("everstep.launcher")


@dataclasses.dataclass(frozen=True)
class NeededIn:
    """This node waits in vain in `group`, and the replica group `needed_in` lacks one."""

    group: str
    needed_in: str


Event = RestartEvent | NeededIn


class GroupRendezvous(NodeClient):
    """`tell` is called on the thread of this. `round`: the last one, from its Joined event on."""

    round: RoundInfo

    def __init__(
        self, agent: "Agent", group: str, target: LinkTarget, tell: Callable[[Event], None]
    ) -> None:
        spec = msgspec.structs.replace(agent.settings.node, nonce=secrets.token_hex(8))
        super().__init__(target, group or agent.settings.rendezvous.group, spec)
        self.group = group
        self._agent = agent
        self._tell = tell
        # How many restarts are known, for each round that is wanted; None: end.
        self._wanted: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        self._told: list[RestartEvent] = []  # of this round
        self._is_leaving = False
        self._thread = threading.Thread(
            target=self._run, name=f"everstep-rounds-{group}", daemon=True
        )

    def start(self) -> None:
        super().start()
        self._thread.start()

    def join_next(self, restarts: int) -> None:
        self._wanted.put(restarts)
        self.poke()

    def close_soon(self, reason: str) -> None:
        """For all nodes. Does not wait for the lighthouse to confirm it."""
        if not self.close(reason[:REASON_CHARS_MAX], 0.0) and not self.is_open:
            log.warning(
                "rendezvous not closed group=%r: the lighthouse cannot be reached", self.group
            )

    def regroup(self) -> None:
        """Have all nodes of this world go on as replica groups. Does nothing without a link."""
        with self._changed:
            self._say(self._machine.regroup())

    @property
    def is_regrouped(self) -> bool:
        return self.closed is not None and self.closed.is_regrouped

    def leave(self, reason: str = "") -> None:
        """For good; nothing is told any more."""
        if not self._is_leaving:
            self._is_leaving = True
            self._wanted.put(None)
            super().leave(reason[:REASON_CHARS_MAX])

    def wait_left(self) -> None:
        self._thread.join(LEAVE_S)

    # ---- the thread that waits

    def _run(self) -> None:
        while (restarts := self._wanted.get()) is not None and not self._is_leaving:
            if why := self._agent.health.verdict():
                self._stay_out(why)
                continue
            try:
                self.round = self.next_round(self._open_store, restarts)
            except NodeNeededElsewhere as error:
                self._tell_agent(NeededIn(self.group, error.group))
            except RendezvousEnded as error:
                self._tell_agent(Closed(self.group, str(error), error.was_spare))
            except EverstepError as error:
                self._tell_agent(JoinFailed(self.group, error.exit_code, str(error)))
            else:
                self._tell_agent(Joined(self.group, self.round.restarts, self.round.size))
                self._watch()
        self.shutdown()

    def _open_store(self) -> str:
        """For this group's workers, who reach it at HOST:PORT."""
        settings, stores = self._agent.settings, self._agent.stores
        host, port = settings.meeting.store or (self._address(), 0)
        return (stores.open if shares_store(settings) else stores.reserve)(self.group, host, port)

    def _address(self) -> str:
        """Where the other nodes' workers reach this one."""
        settings, own = self._agent.settings, self.link_address
        if settings.said.local_addr:
            return str(settings.said.local_addr)
        if settings.node.max_nodes == 1 or is_loopback(
            urlsplit(self.target.urls[0]).hostname or ""
        ):
            return "127.0.0.1"
        # the lighthouse is on this very host
        return own if own and not is_loopback(own) else socket.getfqdn()

    def _stay_out(self, why: str) -> None:
        self.wait_changed(lambda _: self.is_registered, EXCLUDE_S)  # else nobody would hear of it
        self.report(ExcludeNode(why))
        self._tell_agent(JoinFailed(self.group, CODE_DRAINED, self.left_out(why)))

    def left_out(self, why: str) -> str:
        """What people read then."""
        node = self._agent.settings.node.excluded_as
        admit = self.target.command("nodes", "admit", node)
        return f"this node is left out of the job ({why}): repair it, then `{admit}`"

    def _tell_agent(self, event: Event) -> None:
        if not self._is_leaving:
            self._tell(event)

    def _watch(self) -> None:
        """Tell what becomes of this round, until it is over or the next is wanted."""
        self._told = [LinkChanged(self.group, True)]
        while not isinstance(self._told[-1], RoundOver):
            self.wait_changed(
                lambda _: not self._wanted.empty() or self._look() != self._told, WATCH_S
            )
            if not self._wanted.empty():
                return
            before, self._told = self._told, self._look()
            for event in self._told:
                if event not in before:
                    self._tell_agent(event)

    def _look(self) -> list[RestartEvent]:
        """What is the case now; the last of it is RoundOver, if the round is."""
        news: list[RestartEvent] = [LinkChanged(self.group, self.is_open)]
        if self.closed is not None:
            news.append(Closed(self.group, self.closed.reason))
        try:
            if self.waiting > 0:
                news.append(NodesWait(self.group))
            if not self.is_in(self.round):
                news.append(RoundOver(self.group, self.why_dissolved or "its round is over"))
        except (
            EverstepError
        ) as error:  # the link has failed for good, for which there is no next round either
            news.append(RoundOver(self.group, str(error)))
        return news
