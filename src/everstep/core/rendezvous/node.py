"""A node's side of a rendezvous: its state, what it asked for, and the messages it sends. It does not use the time.

The caller sends the returned messages on the current link. If that is down, they are dropped: `link_up` says everything
again on the next one.
"""

import collections
import enum

from everstep.core.rendezvous.node_messages import (
    CloseRendezvous,
    ExcludedNode,
    ExcludeNode,
    FromNode,
    HostStore,
    JoinRound,
    LeaveRendezvous,
    NodeHealth,
    NodeHello,
    NodeRefusal,
    NodeRefused,
    NodesExcluded,
    NodeSpec,
    NodeStands,
    NodesWaiting,
    NodeWelcome,
    RankReport,
    RendezvousClosed,
    RoundComplete,
    RoundDissolved,
    RoundInfo,
    Seated,
    SeatWish,
    StoreHosted,
    ToNode,
    WorkerEnded,
    WorkersFailed,
    WorkersRunning,
)
from everstep.core.types import RendezvousRound

Report = RankReport | ExcludeNode | WorkersFailed

ENDED_KEPT_MAX = 64  # workers whose end is said again on a new link
REPORTS_KEPT_MAX = 64  # of ranks and failures, for a lighthouse that is away


class NodeStage(enum.Enum):
    """What this node is doing."""

    IDLE = "idle"  # in no round, and not asking for one
    JOINING = "joining"
    MEMBER = "member"  # of `last`, which stands as far as this node knows


class NodeMachine:
    """One node of one (job, group). `spec.nonce` names the process."""

    def __init__(self, group: str, spec: NodeSpec) -> None:
        self._group = group
        self.lighthouse = ""  # as it named itself last
        self.is_registered = False  # the lighthouse has welcomed it on the link that is open
        self.spec = spec
        self.stage = NodeStage.IDLE
        self.last: RoundInfo | None = None  # the last completed round it was in
        self.host: RendezvousRound | None = None  # it is asked to open the store of this round
        self.restarts = 0  # of the group's workers
        self.health = NodeHealth.HEALTHY
        self.waiting = 0  # nodes for which there is room in the next round
        self.closed: RendezvousClosed | None = None
        self.refusal: NodeRefused | None = None  # to be told at the next call
        self.why_dissolved = ""
        # Set before the first link, by a node that wants to be a replica group of its own.
        self.wish: SeatWish | None = None
        self._workers: dict[str, None] = {}
        self._ended: collections.deque[WorkerEnded] = collections.deque(maxlen=ENDED_KEPT_MAX)
        self._excluded: tuple[ExcludedNode, ...] = ()  # nodes, as the lighthouse said it last
        # not sent yet
        self._reports: collections.deque[FromNode] = collections.deque(maxlen=REPORTS_KEPT_MAX)

    # ---- the link

    def link_up(self) -> list[FromNode]:
        self.is_registered = False
        running: list[FromNode] = [WorkersRunning(tuple(self._workers))] if self._workers else []
        stands: list[FromNode] = (
            self.stand(self.health) if self.health is not NodeHealth.HEALTHY else []
        )
        return [self._hello(), *self._ended, *running, *stands]

    def link_down(self) -> None:
        self.is_registered = False
        self.host = None

    def receive(self, message: ToNode) -> list[FromNode]:
        match message:
            case NodeWelcome(lighthouse):
                self.lighthouse, self.is_registered = lighthouse, True
                kept = [*self._reports]
                self._reports.clear()
                return kept
            case NodesExcluded(nodes):
                self._excluded = nodes
            case HostStore(round_):
                if self.stage is NodeStage.JOINING:
                    self.host = round_
            case RoundComplete(info):
                if self.stage is NodeStage.JOINING and (
                    self.last is None or self.last.round != info.round
                ):
                    self.stage, self.last, self.host = NodeStage.MEMBER, info, None
                    self.waiting, self.why_dissolved = 0, ""
                    self.restarts, self.health = (
                        max(self.restarts, info.restarts),
                        NodeHealth.HEALTHY,
                    )
            case RoundDissolved(round_, reason):
                if (
                    self.stage is NodeStage.MEMBER
                    and self.last is not None
                    and self.last.round == round_
                ):
                    self.stage, self.why_dissolved, self.waiting = NodeStage.IDLE, reason, 0
            case NodesWaiting(count):
                self.waiting = count
            case Seated(seat) if self.wish is not None:
                self.wish = SeatWish(self.wish.preferred, seat)
            case RendezvousClosed(is_regrouped=True) if self.wish is not None:
                pass  # that is what it has asked for
            case RendezvousClosed():
                self.closed = message
                if self.stage is NodeStage.JOINING:
                    self.stage, self.host = NodeStage.IDLE, None
            case NodeRefused(code):
                if code is not NodeRefusal.TIMEOUT:
                    self.is_registered = False
                self.stage, self.host, self.waiting = NodeStage.IDLE, None, 0
                self.refusal = message
        return []

    def _hello(self) -> NodeHello:
        return NodeHello(
            group=self._group,
            node=self.spec,
            lighthouse=self.lighthouse,
            last=self.last,
            is_member=self.stage is NodeStage.MEMBER,
            is_joining=self.stage is NodeStage.JOINING,
            is_closed=self.closed is not None,
            restarts=self.restarts,
            excluded=self._excluded,
            wish=self.wish,
        )

    # ---- its workers (core/lighthouse/agents.py is the other side)

    def worker_started(self, worker: str) -> list[FromNode]:
        self._workers[worker] = None
        return [WorkersRunning(tuple(self._workers))]

    def worker_ended(self, report: WorkerEnded) -> list[FromNode]:
        if report.worker not in self._workers:
            return []
        del self._workers[report.worker]
        self._ended.append(report)
        return [report]

    def report(self, report: Report) -> list[FromNode]:
        """Send it now, or when the lighthouse is back; only the newest are kept."""
        if self.is_registered:
            return [report]
        self._reports.append(report)
        return []

    # ---- calls

    @property
    def needs_new_round(self) -> bool:
        """The round is over although this node did not ask for it, or other nodes wait to join."""
        return self.waiting > 0 or (self.stage is NodeStage.IDLE and bool(self.why_dissolved))

    def take_refusal(self) -> NodeRefused | None:
        """Why this node was refused. Returned once."""
        refusal, self.refusal = self.refusal, None
        return refusal

    def join(self, restarts: int = 0) -> list[FromNode]:
        """Ask for the next round, and leave the current one, if any. `restarts`: as in JoinRound."""
        self.restarts = max(self.restarts, restarts)
        if self.stage is NodeStage.JOINING:
            return []
        self.stage, self.refusal, self.waiting, self.why_dissolved = NodeStage.JOINING, None, 0, ""
        if not self.is_registered:
            return [self._hello()]
        return [JoinRound(self.last.round if self.last is not None else None, self.restarts)]

    def stand(self, health: NodeHealth) -> list[FromNode]:
        """Report this node's health in its round. Does nothing once the round is over."""
        if self.stage is not NodeStage.MEMBER or self.last is None:
            return []
        self.health = health
        return [NodeStands(self.last.round, health)]

    def hosted(self, round_: RendezvousRound, address: str) -> list[FromNode]:
        """The store is open that the lighthouse asked for."""
        if self.host != round_:
            return []
        self.host = None
        return [StoreHosted(round_, address)]

    def leave(self, reason: str) -> list[FromNode]:
        self.stage, self.host, self.waiting = NodeStage.IDLE, None, 0
        self.why_dissolved = ""
        self.is_registered = False
        return [LeaveRendezvous(reason)]

    def close(self, reason: str) -> list[FromNode]:
        return [CloseRendezvous(reason)]

    def regroup(self) -> list[FromNode]:
        """Close the world, so that all its nodes go on as replica groups."""
        return [CloseRendezvous(regroups=True)]
