"""The basic types of the protocol: members, quorums, steps, and the identity of weights.

All are immutable and travel as they are (msgspec, MessagePack). Frequent ones are encoded as arrays.
"""

import enum
import functools
import hashlib
import re
from collections.abc import Iterable
from typing import Annotated, TypeVar

import msgspec

REPLICA_ID_CHARS_MAX = 128
JOB_ID_CHARS_MAX = 128
NAMES_MAX = 64  # in one event or line of a log; the snapshot of a resync names every member
_NATURAL = re.compile(r"(\d+)")
_encoder = msgspec.msgpack.Encoder()
SECONDS_MAX = 1e12  # of any duration or instant
# Of a message: what is negative, infinite or no number does not decode.
Seconds = Annotated[float, msgspec.Meta(ge=0.0, le=SECONDS_MAX)]
Interval = Annotated[float, msgspec.Meta(gt=0.0, le=SECONDS_MAX)]
Address = tuple[str, int]  # numeric host, port
_Key = TypeVar("_Key")
_Kept = TypeVar("_Kept")


class Newest(dict[_Key, _Kept]):
    """Keeps the `most` keys that were set last for the first time."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self._most = most

    def __setitem__(self, key: _Key, value: _Kept) -> None:
        super().__setitem__(key, value)
        if len(self) > self._most:
            del self[next(iter(self))]


class LocalProtocolError(Exception):
    """We broke the protocol ourselves: a bug. Nothing was changed; let it end the process."""


class RemoteProtocolError(Exception):
    """The other side sent something that the protocol does not allow. Drop it."""


class QuorumId(msgspec.Struct, frozen=True, order=True, array_like=True):
    """Identifies one membership for ever. Grows whenever collectives are rebuilt, also across lighthouse restarts."""

    epoch: int
    seq: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.seq}"


class FailureRound(msgspec.Struct, frozen=True, order=True, array_like=True):
    """The handling of one failure, numbered by the lighthouse."""

    epoch: int
    n: int

    def __str__(self) -> str:
        return f"{self.epoch}/{self.n}"


NO_ROUND = FailureRound(0, 0)


class RendezvousRound(msgspec.Struct, frozen=True, order=True, array_like=True):
    """An agreement of nodes on their ranks. `n` grows; `life` names the start of the lighthouse that numbered it."""

    n: int
    life: str

    def __str__(self) -> str:
        return f"{self.n}@{self.life}"


class MemberId(msgspec.Struct, frozen=True, array_like=True):
    """The stable name of a replica group, and the number of this start of it."""

    replica_id: str
    incarnation: int

    def __str__(self) -> str:
        return f"{self.replica_id}#{self.incarnation}"


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A member and its addresses: the store of its collectives (`host:port`) and its recovery server (URL)."""

    id: MemberId
    store: str = ""
    recovery: str = ""


class Quorum(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """An agreed membership. A member's position is its replica_rank; `store` is where the members meet."""

    id: QuorumId
    members: tuple[Member, ...]
    store: str = ""

    @functools.cached_property
    def member_ids(self) -> tuple[MemberId, ...]:
        return tuple(member.id for member in self.members)

    @functools.cached_property
    def first_names(self) -> tuple[str, ...]:
        """The first NAMES_MAX members, for people."""
        return tuple(str(member.id) for member in self.members[:NAMES_MAX])

    @functools.cached_property
    def _ranks(self) -> dict[MemberId, int]:
        return {member.id: rank for rank, member in enumerate(self.members)}

    def rank_of(self, member: MemberId) -> int | None:
        return self._ranks.get(member)

    def is_member(self, member: MemberId) -> bool:
        return member in self._ranks


class Phase(enum.IntEnum):
    """How far a member is with its step."""

    RUNNING = 0  # forward, backward, reductions; the script may have been given results already
    VOTING = 1  # has been given every result of the step, and has voted; the vote is a promise


class Action(enum.IntEnum):
    """What the survivors do with the interrupted step after a Grant."""

    # results that a script was given stand; the rest is reduced over the survivors, who vote then
    GO_ON = 0
    COMMIT = 1  # everybody voted ok: it is committed, no second vote
    ABORT = 2  # everybody voted, and somebody no: the attempt counts on no member


class LineageEntry(msgspec.Struct, frozen=True, array_like=True):
    """One committed step. It is fixed at the vote, so every way to commit the step appends the same entry."""

    step: int
    attempt: int
    quorum_id: QuorumId  # that made its first result, which says who contributed
    contributors: int  # how many members of that quorum put samples in
    # digest of who they are, of their sample ids, and of how each result of the step came about
    samples: bytes = b""


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """A hash chain over committed steps: equal lineages mean equal weights. It starts with a history id."""

    history: str
    step: int
    digest: bytes

    def extended(self, entry: LineageEntry) -> "Lineage":
        """The lineage after `entry`. Raises LocalProtocolError unless that is the very next step."""
        if entry.step != self.step + 1:
            raise LocalProtocolError(f"entry of step {entry.step} cannot follow step {self.step}")
        digest = hashlib.blake2b(self.digest + _encoder.encode(entry), digest_size=16).digest()
        return Lineage(self.history, entry.step, digest)

    def __str__(self) -> str:
        return f"{self.history}:{self.step}:{self.digest.hex()[:8]}"


def genesis(history: str, step: int = 0) -> Lineage:
    """The lineage before the first committed step of a history (step > 0 when it continues from a checkpoint)."""
    return Lineage(
        history, step, hashlib.blake2b(f"{history}/{step}".encode(), digest_size=16).digest()
    )


class Report(msgspec.Struct, frozen=True, array_like=True):
    """A member's state, as it reports it in Hello and Ready. `lineage` is None without state."""

    member: MemberId
    quorum_id: QuorumId | None
    is_unsettled: bool  # frozen, or between quorums: it needs the lighthouse to go on
    lineage: Lineage | None
    attempt: int
    phase: Phase
    vote: bool | None
    tag: LineageEntry | None
    voted_for: QuorumId | None = None  # the proposal that its vote carried, while it is VOTING
    has_dropped: bool = False  # the state that it held in its last quorum
    newest: QuorumId | None = None  # that it has heard of: its own, or one that was proposed

    @property
    def has_state(self) -> bool:
        return self.lineage is not None

    @property
    def never_had_state(self) -> bool:
        """If so, no step was committed in its quorum: that takes every member."""
        return self.lineage is None and not self.has_dropped

    @property
    def step(self) -> int:
        return self.lineage.step if self.lineage else -1


class RefusalCode(str, enum.Enum):
    """Why the lighthouse refuses a process. After EVICTED, BUSY and STRANGER the same process goes on."""

    EVICTED = "evicted"  # a grant left it out; it goes on under a new incarnation, without state
    REPLICA_ID_TAKEN = "replica-id-taken"  # by another live process
    WRONG_JOB = "wrong-job"  # not served here, or no job id at all
    STRANGER = "stranger"  # holds state of this job that this lighthouse knows nothing of
    BAD_VERSION = "bad-version"  # another PROTOCOL_VERSION, or no client of ours
    BAD_TOKEN = "bad-token"  # wrong or missing, on either side
    BAD_CONFIG = "bad-config"  # settings that contradict each other; a journal that cannot be used
    DRAINED = "drained"  # the others went on without it, as it or the operator asked
    STUCK = "stuck"  # its training thread stood still while the others waited; the process ends
    BUSY = "busy"  # no room for another job, or it is just starting anew; try again
    # the groups' weights are not equal, and there is no majority; all end
    REPLICAS_DIFFER = "replicas-differ"
    # it died before the end, and is back after it: the others have done its work
    JOB_FINISHED = "job-finished"
    # every member left while it was joining or away; or the operator gave its state up
    JOB_ENDED = "job-ended"


@functools.lru_cache(maxsize=1 << 17)  # every change of a quorum sorts all its members
def natural_key(text: str) -> tuple[tuple[int, int, str], ...]:
    """Sort key that orders `node2` before `node10`."""
    parts = _NATURAL.split(text)
    return tuple((0, int(p), "") if p.isdecimal() else (1, 0, p) for p in parts if p)


def in_rank_order(members: Iterable[Member]) -> tuple[Member, ...]:
    """Members in the order of a quorum: natural order of replica_id, then incarnation."""
    return tuple(
        sorted(
            members, key=lambda m: (natural_key(m.id.replica_id), m.id.replica_id, m.id.incarnation)
        )
    )


def host_and_port(text: str) -> Address:
    """`host:port` or `[v6]:port` taken apart; ValueError when it is neither."""
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host:
        raise ValueError(f"{text!r} is not host:port")
    return host, int(port)


def joined(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
