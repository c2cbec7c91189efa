"""All messages between nodes and the lighthouse.

When a round is complete, each node is told its own rank, the number of nodes and the store's address. No message has a
list of all nodes. Releases stay compatible by the rules of messages.py.
"""

import enum

import msgspec

from everstep.core.rendezvous.ranks import RankPolicy, WorkerRanks
from everstep.core.types import Interval, RendezvousRound, Seconds


class NodeRefusal(str, enum.Enum):
    """Why a node is refused."""

    TIMEOUT = "timeout"  # min_nodes were not reached in time; not retryable
    NODE_ID_TAKEN = "node-id-taken"  # by another live process
    EXCLUDED = "excluded"  # its machine is to be left out until the operator admits it
    # it waits in vain here; `detail` is the group that lacks a node
    NEEDED_ELSEWHERE = "needed-elsewhere"
    BAD_CONFIG = "bad-config"  # it contradicts itself, or the nodes that are here


class NodeHealth(str, enum.Enum):
    """The state of a node in its complete round."""

    HEALTHY = "healthy"  # all of its workers run
    UNHEALTHY = "unhealthy"  # one failed, and nobody is to start again for that (`min_healthy`)
    FINISHED = "finished"  # all of its workers have ended cleanly


class RankNews(str, enum.Enum):
    """What the rank monitor of a node's agent reports about a rank."""

    SUSPECTED = "suspected"  # past its soft deadline
    CLEARED = "cleared"  # it was suspected, and moves on
    HUNG = "hung"  # past its hard deadline; it is being ended


class NodeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A node and its settings. `node_id` is its name in every round; `nonce` names its process."""

    node_id: str
    nonce: str
    min_nodes: int = 1
    max_nodes: int = 1
    join_timeout_s: float = 600.0  # for min_nodes to come together
    last_call_s: float = 5.0  # to wait for more once there are min_nodes
    ranks: RankPolicy = RankPolicy.PREVIOUS
    infrastructure_rank: int | None = None  # SLURM_PROCID, else GROUP_RANK
    domain: str = ""  # for RankPolicy.TOPOLOGY: nodes that share a switch, say
    domain_size: int = 0  # nodes that make a domain whole; 0: as many as the largest has
    # a round stands while so many of its nodes are healthy; 0: while all of them live
    min_healthy: int = 0
    max_restarts: int = 0  # of its workers after failures, as its agent was told; for people
    role: str = ""  # of its workers
    local_world_size: int = 1  # how many they are
    # that it runs on, which is what is excluded: a node_id may name one process; "": the node_id
    machine: str = ""
    any_group: bool = False  # it may be sent to another group of the job
    failures_max: int = 0  # so many within an hour exclude its machine; 0: any number

    @property
    def excluded_as(self) -> str:
        return self.machine or self.node_id


class RoundInfo(msgspec.Struct, frozen=True, array_like=True):
    """A completed round, as one of its nodes knows it."""

    round: RendezvousRound
    rank: int
    size: int
    store: str
    restarts: int = 0  # after failures of workers: the most that any of its nodes knew of
    workers: WorkerRanks | None = None  # this node's share of the ranks


class ExcludedNode(msgspec.Struct, frozen=True, array_like=True):
    """A machine that may not take part in the job, and why."""

    machine: str
    reason: str


class Seat(msgspec.Struct, frozen=True, array_like=True):
    """The number of a node's own replica group, and with how many groups the job has begun."""

    number: int
    groups: int


class SeatWish(msgspec.Struct, frozen=True, array_like=True):
    """A node wants to be a replica group of its own, and takes part in no round of the world."""

    # The number that it gets if that is free, such as its --node-rank.
    preferred: int | None = None
    # The seat that it holds, as far as it knows.
    seat: Seat | None = None


# ---- node to lighthouse


class NodeHello(msgspec.Struct, frozen=True, kw_only=True, tag="node_hello"):
    """First message on every new link of a node: everything that a restarted lighthouse must know."""

    group: str
    node: NodeSpec
    lighthouse: str = ""  # as NodeWelcome named it last
    last: RoundInfo | None = None  # the last completed round it was in
    is_member: bool = False  # and it has not heard that this round is over
    is_joining: bool = False
    is_closed: bool = False  # it knows that this rendezvous is closed for good
    restarts: int = 0
    # as NodesExcluded had them last; counts for another life of the lighthouse
    excluded: tuple[ExcludedNode, ...] = ()
    wish: SeatWish | None = None


class JoinRound(msgspec.Struct, frozen=True, tag="join_round"):
    """The node wants to join the next round. `known` is the last completed one it was in, which is over for it."""

    known: RendezvousRound | None = None
    restarts: int = 0  # of its group's workers after failures, as far as this node knows


class NodeStands(msgspec.Struct, frozen=True, tag="node_stands"):
    """The node's health in this round. When all healthy nodes have finished, the rendezvous is closed."""

    round: RendezvousRound
    health: NodeHealth


class StoreHosted(msgspec.Struct, frozen=True, tag="store_hosted"):
    """Answer to HostStore: the store is open."""

    round: RendezvousRound
    address: str  # host:port


class LeaveRendezvous(msgspec.Struct, frozen=True, tag="leave_rendezvous"):
    """The node leaves on purpose, at once."""

    reason: str = ""


class CloseRendezvous(msgspec.Struct, frozen=True, tag="close_rendezvous"):
    """Close it for all nodes, for good."""

    reason: str = ""
    # The nodes go on, each as a replica group of its own.
    regroups: bool = False


class NodeHeartbeat(msgspec.Struct, frozen=True, tag="node_heartbeat"):
    """The node lives."""


class WorkersRunning(msgspec.Struct, frozen=True, tag="workers_running"):
    """All workers that this node's agent runs now, by the names that members send in Hello."""

    workers: tuple[str, ...]


class WorkerEnded(msgspec.Struct, frozen=True, tag="worker_ended"):
    """The worker's process has ended, for certain. Repeated on each new link, since it may have been lost."""

    worker: str
    detail: str = ""  # "SIGKILL", "exit code 1", "out of memory"
    is_clean: bool = False  # it exited with 0


class WorkersFailed(msgspec.Struct, frozen=True, kw_only=True, tag="workers_failed"):
    """Workers of this node failed. What happened and what the agent does about it, for the log of every node."""

    group: str
    what: str  # "group 1 died (ValueError: bad record, train.py:48, gpu02)"
    then: str  # "restart 2 of 10"
    # exit code: it would fail again, so the job ends, unless it has committed a step
    ends_with: int = 0
    cause: str = ""  # "ValueError: bad record, train.py:48, gpu02"
    host: str = ""
    is_restarted: bool = False  # by its agent, soon
    restarts: int = 0  # that count against `restarts_max`
    restarts_max: int = 0
    log: str = ""  # file on `host` of what the worker wrote to stderr
    last_words: str = ""  # the exception's traceback, else the end of that file; cut


class Vouched(msgspec.Struct, frozen=True, tag="vouched"):
    """Answer to VouchFor: the state of the worker's process."""

    worker: str
    state: str  # as in /proc: R, S and D live, T is stopped; "" when it is gone


class LogsShown(msgspec.Struct, frozen=True, tag="logs_shown"):
    """Answer to ShowLogs."""

    number: int
    text: str


class ExcludeNode(msgspec.Struct, frozen=True, tag="exclude_node"):
    """Exclude this node's machine from its next join on, until an operator admits it."""

    reason: str


class RankReport(msgspec.Struct, frozen=True, kw_only=True, tag="rank_report"):
    """A rank of this node hangs, or may hang. Sent once."""

    news: RankNews
    rank: str  # as people call it: "rank 3"
    detail: str
    section: str = ""  # that is open for too long; "" where it is something else
    age_s: Seconds = 0.0
    culprit: str = ""  # the rank that the others wait for, where it can be told
    waiting: tuple[str, ...] = ()  # who waits for it
    stacks: str = ""  # of the rank, cut


# ---- lighthouse to node


class NodeWelcome(msgspec.Struct, frozen=True, tag="node_welcome"):
    """Answer to NodeHello."""

    lighthouse: str  # names this life of the rendezvous
    heartbeat_interval_s: Interval


class HostStore(msgspec.Struct, frozen=True, tag="host_store"):
    """To rank 0 of a round whose nodes are chosen: open its store and answer with StoreHosted."""

    round: RendezvousRound


class RoundComplete(msgspec.Struct, frozen=True, tag="round_complete"):
    """The round is complete."""

    info: RoundInfo


class RoundDissolved(msgspec.Struct, frozen=True, tag="round_dissolved"):
    """The round is over; join the next one."""

    round: RendezvousRound
    reason: str


class NodesWaiting(msgspec.Struct, frozen=True, tag="nodes_waiting"):
    """So many nodes wait that the next round has room for. Sent when the first comes, and when none is left."""

    count: int


class RendezvousClosed(msgspec.Struct, frozen=True, tag="rendezvous_closed"):
    """The rendezvous is closed for all nodes."""

    reason: str
    was_spare: bool = False  # this node waited beside a full round
    # The nodes go on, each as a replica group of its own.
    is_regrouped: bool = False


class Seated(msgspec.Struct, frozen=True, tag="seated"):
    """Answer to a SeatWish, as soon as a seat is free. A node that was given up may get another."""

    # None: another node has the seat that this one has named. It waits for a free one.
    seat: Seat | None


class NodeRefused(msgspec.Struct, frozen=True, tag="node_refused"):
    """The node is refused; `detail` says why, and what to change."""

    code: NodeRefusal
    detail: str


class NodesExcluded(msgspec.Struct, frozen=True, tag="nodes_excluded"):
    """All excluded nodes. Nodes remember them for a lighthouse that restarts."""

    nodes: tuple[ExcludedNode, ...]


class VouchFor(msgspec.Struct, frozen=True, tag="vouch_for"):
    """The member that runs this worker is silent: does the worker's process live?"""

    worker: str


class Fence(msgspec.Struct, frozen=True, tag="fence"):
    """The others went on without this worker: kill it."""

    worker: str


class ShowLogs(msgspec.Struct, frozen=True, tag="show_logs"):
    """The operator wants to read the end of what this node's workers have written; which files that are they know."""

    number: int


class Incident(msgspec.Struct, frozen=True, tag="incident"):
    """One line for the log of every node."""

    text: str
    ends_with: int = 0  # the exit code of every node: the job ends
    number: int = 0  # of this lighthouse's: an agent gets it on the links of all its groups
    # Other groups hold trained state, so the job goes on whatever becomes of the failed one.
    others_train: bool = False


FromAgent = WorkersRunning | WorkerEnded | WorkersFailed | Vouched
_OfRendezvous = (
    NodeHello
    | JoinRound
    | NodeStands
    | StoreHosted
    | LeaveRendezvous
    | CloseRendezvous
    | NodeHeartbeat
)
FromNode = _OfRendezvous | ExcludeNode | RankReport | LogsShown | FromAgent
_OfRounds = HostStore | RoundComplete | RoundDissolved | NodesWaiting | RendezvousClosed | Seated
ToNode = (
    NodeWelcome | _OfRounds | NodeRefused | NodesExcluded | VouchFor | Fence | ShowLogs | Incident
)
