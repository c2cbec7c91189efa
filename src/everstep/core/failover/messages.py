"""The messages with which a job's agents elect who runs the lighthouse.

A message may be lost, delayed or delivered twice. Releases stay compatible by the rules of
core/messages.py.
"""

import enum

import msgspec

from everstep.core.messages import JournalRecord

# An entry's term and index. Of two entries, the one with the higher position is the newer.
Position = tuple[int, int]


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """An agent's process. No other process ever has the same id, even at the same address."""

    id: str
    address: str  # host:port


class NodeList(msgspec.Struct, frozen=True):
    """The addresses of a job's nodes, the oldest first (node_list.py)."""

    living: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


class Course(msgspec.Struct, frozen=True, kw_only=True):
    """How far a job has trained, as it tells a duplicate job (duplicate_jobs.py)."""

    # The `Hello.command` of its groups. It is None if that is not known, or not the same in all.
    command: str | None
    # The step of the checkpoint that the job began with, and its newest step.
    start_step: int
    step: int
    # How many groups hold its state, and the name of one of them.
    groups: int
    group: str
    # Its highest number of groups so far (0 if unknown), and whether it was rolled back.
    most_groups: int
    is_rolled_back: bool = False
    # The operator has chosen this job, with `everstep keep`.
    is_kept: bool = False


class DuplicateJob(msgspec.Struct, frozen=True):
    """A second job with our name and endpoint: the address of its lighthouse, and its course."""

    address: str
    course: Course


class YieldDecision(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes of the cluster `yields` are to drop their state, and join the cluster `kept`."""

    kept: str
    yields: str
    # Only `yields` may write the next decision on this pair: it accepts this one, or reverses it.
    reversals: int = msgspec.field(default=0, name="turn")
    # No node acts on the decision before `yields` has accepted it.
    is_accepted: bool = False

    @property
    def pair(self) -> set[str]:
        return {self.kept, self.yields}

    @property
    def order(self) -> tuple[int, bool]:
        """A sort key. Of two decisions on one pair of clusters, the greater is the newer."""
        return self.reversals, self.is_accepted

    def reverse(self) -> YieldDecision:
        """Return the decision that replaces this one, and gives the other cluster its turn."""
        return YieldDecision(kept=self.yields, yields=self.kept, reversals=self.reversals + 1)


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of Raft's log. It holds the whole state, so only the newest one is kept."""

    term: int = 0
    index: int = 0
    voters: tuple[Peer, ...] = ()
    record: JournalRecord | None = None
    # True if the job may have had a record that was lost with the voters that held it.
    is_record_lost: bool = False
    # The addresses of lost nodes, oldest first. The leader keeps polling them, so that an agent
    # which starts there again finds the cluster.
    absent: tuple[str, ...] = ()
    # The addresses of the living nodes, oldest first.
    present: tuple[str, ...] = ()
    decisions: tuple[YieldDecision, ...] = msgspec.field(default=(), name="verdicts")

    @property
    def position(self) -> Position:
        return self.term, self.index


class JobPhase(enum.Enum):
    """The job's phase, according to the lighthouse's journal record that the cluster keeps."""

    # No group holds state yet.
    NEW = "new"
    TRAINS = "trains"
    ENDED = "ended"


# ---- Raft


class AskVote(msgspec.Struct, frozen=True, kw_only=True, tag="ask_vote"):
    """The sender wants to lead in this term."""

    term: int
    # The position of the sender's newest entry.
    newest: Position
    # A pre-vote: the sender only asks whether it would get the vote. No receiver changes its state.
    is_trial: bool = False
    # The leader has asked the sender to succeed it.
    is_handover: bool = False


class Vote(msgspec.Struct, frozen=True, kw_only=True, tag="vote"):
    """The answer to AskVote. `term` is the voter's own."""

    term: int
    asked: AskVote
    is_granted: bool


class Append(msgspec.Struct, frozen=True, tag="append"):
    """The leader's heartbeat, with its newest entry unless the receiver is known to have it."""

    term: int
    entry: Entry | None = None


class Appended(msgspec.Struct, frozen=True, tag="appended"):
    """The answer to Append."""

    term: int
    # The index of the sender's newest entry. It is 0 if that entry is from an earlier term, since
    # the index of another leader's entry says nothing about the entries of this leader.
    index: int


class TakeLead(msgspec.Struct, frozen=True, tag="take_lead"):
    """The leader is about to leave, and the receiver is to begin an election at once."""

    term: int


RaftMessage = AskVote | Vote | Append | Appended | TakeLead


# ---- finding each other


class View(msgspec.Struct, frozen=True, kw_only=True, tag="view"):
    """What the sender knows of its cluster. A View is a question, or the answer to one."""

    # The question was sent to this address. An answer repeats it.
    asked_at: str
    is_answer: bool = False
    term: int = 0
    leader: Peer | None = None
    # These are the voters of the entry at `position`.
    voters: tuple[Peer, ...] = ()
    position: Position = (0, 0)
    phase: JobPhase = JobPhase.NEW
    # The sender is willing to be a voter. One that is about to end is not.
    volunteers: bool = False
    # The sender's node is about to be shut down. It leads if no volunteer is left.
    stands_in: bool = False
    # The addresses that the agents of the sender's job were given as `--rdzv-endpoint`.
    endpoints: tuple[str, ...] = ()
    # The sender itself listens at an address of its `--rdzv-endpoint`.
    is_at_endpoint: bool = False
    # A question to the leader may ask for the list of nodes, and the answer then has it.
    wants_nodes: bool = False
    nodes: NodeList | None = None
    # The seconds since the sender's cluster was created. Unlike a date, they need no common clock.
    age_s: float = 0.0
    # Only a leader tells its job's course, and not while that job yields.
    course: Course | None = None
    # The committed decisions on the sender's cluster.
    decisions: tuple[YieldDecision, ...] = msgspec.field(default=(), name="verdicts")
    # The ids of the duplicates with which the sender's cluster has halted.
    halted_for: tuple[str, ...] = ()


class NotHere(msgspec.Struct, frozen=True, tag="not_here"):
    """The peer with this id is dead: a message to it has reached a new agent at its address."""

    id: str


class ClusterMessage(msgspec.Struct, frozen=True):
    """One message between two agents."""

    sender: Peer
    # The id of the sender's cluster, or "" while the sender has found none.
    cluster: str = msgspec.field(name="council")
    # The id of the receiver, or "" for whoever listens at the address.
    to: str
    body: AskVote | Vote | Append | Appended | TakeLead | View | NotHere


class Post(msgspec.Struct, frozen=True):
    """An order to send the message to this address, if that can be done without blocking."""

    address: str
    message: ClusterMessage
