"""A member's machine for tests, and shortcuts to each phase of a step."""

import copy

from everstep.core.member.moves import Ballot
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import (
    BarrierEnded,
    LinkUp,
    ReadyToJoin,
    ReplicaEvent,
    UnitReduced,
)
from everstep.core.messages import (
    Effect,
    Grant,
    Proposal,
    Send,
    Switch,
    ToMember,
    Welcome,
    full_list,
)
from everstep.core.recovery import Claim
from everstep.core.types import (
    Action,
    FailureRound,
    Member,
    MemberId,
    Quorum,
    QuorumId,
    initial_lineage,
)

A, B, C = MemberId("a", 1), MemberId("b", 2), MemberId("c", 3)
FIRST = Quorum(QuorumId(1, 1), (Member(A), Member(B)), "s")
LATER = Quorum(QuorumId(1, 2), (Member(A),), "s")
GROWN = Quorum(QuorumId(1, 3), (Member(A), Member(B), Member(C)), "s")
WITHOUT_A = Quorum(QuorumId(1, 4), (Member(B),), "s")
ROUND = FailureRound(1, 1)
OK = Ballot(reduced_in=FIRST.id, contributors=2, samples=b"s")
NO = Ballot(objection="its own", reduced_in=FIRST.id, contributors=2, samples=b"s")


def welcome(member: MemberId = A) -> Welcome:
    return Welcome(member, "lh", 0.5)


def grant(
    action: Action,
    *,
    step: int = 0,
    attempt: int = 0,
    quorum: Quorum = LATER,
    round_: FailureRound = ROUND,
) -> Grant:
    return Grant(round_, quorum.id, full_list(quorum), step, attempt, action)


def proposal(quorum: Quorum) -> Proposal:
    return Proposal(quorum.id, full_list(quorum))


def sent(effects: list[Effect]) -> list[object]:
    return [effect.message for effect in effects if isinstance(effect, Send)]


class Driver(Replica):
    """A replica with a clock that never advances."""

    def __init__(self, **settings: object) -> None:
        super().__init__(ReplicaConfig(replica_id="a", nonce="n", **settings))  # type: ignore[arg-type]

    @property
    def has_proposal(self) -> bool:
        return bool(self._proposals)

    def tell(self, *events: ToMember | ReplicaEvent) -> list[Effect]:
        out: list[Effect] = []
        for event in events:
            out += self.receive(event, 1.0)
        return out


def joined(**settings: object) -> Driver:
    replica = Driver(**settings)
    replica.tell(ReadyToJoin(), LinkUp(), welcome())
    return replica


def settled(**settings: object) -> Driver:
    """A member of the first quorum at step 0, past the barrier."""
    replica = joined(**settings)
    replica.tell(Switch(FIRST.id, full_list(FIRST), initial_lineage("h"), A))
    replica.tell(BarrierEnded(FIRST.id, (Claim(initial_lineage("h"), 0), Claim(None, 0))))
    return replica


def reduced(**settings: object) -> Driver:
    """Its script was given the step's only unit."""
    replica = settled(**settings)
    replica.tell(UnitReduced(FIRST.id, 0))
    return replica


def voting(ballot: Ballot = OK) -> Driver:
    replica = reduced()
    assert replica.cast_vote(ballot) is not None
    return replica


def told(replica: Driver, event: ToMember | ReplicaEvent) -> bool:
    """Whether `event` changed anything."""
    before = copy.deepcopy(vars(replica))
    effects = replica.tell(event)
    return bool(effects) or vars(replica) != before
