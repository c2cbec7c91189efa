"""The life of a job of very many groups, from its first quorum to its end: do the machines stay linear in them?

The real lighthouse machine and a real machine for each member, fed over links of one virtual millisecond. Members in
one process share the lists that real ones each keep; nothing else differs.
"""

import collections
import dataclasses
from collections.abc import Callable, Iterator

import msgspec

from everstep.core.lighthouse.lighthouse import LighthouseMachine, LinkMessage
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.member.moves import Ballot, Build, Recover
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import (
    BarrierEnded,
    CollectiveFailed,
    Leave,
    LinkDown,
    LinkUp,
    ReadyToJoin,
    StateRecovered,
    UnitReduced,
    VoteEnded,
)
from everstep.core.messages import (
    Activity,
    Effect,
    JournalRecord,
    LinkClosed,
    MembersChange,
    Persist,
    Send,
    ToLighthouse,
    ToMember,
)
from everstep.core.recovery import Claim, RecoveryPlan, plan_recovery
from everstep.core.types import Quorum, QuorumId

HOP_S = 0.001
# the lighthouse's next deadline is never nearer while it waits for nothing but silence
WAIT_MAX_S = 100.0
POD_SHARE = 10  # one group in so many is in the machines that fail together

_encoder = msgspec.msgpack.Encoder()


class SharedLists:
    """Quorums and plans that many members derive from the same message: derived once."""

    def __init__(self) -> None:
        self._quorums: dict[tuple[int, QuorumId], tuple[MembersChange, Quorum | None]] = {}
        self._plans: dict[int, tuple[tuple[Claim, ...], RecoveryPlan]] = {}

    def quorum(
        self, key: MembersChange, quorum_id: QuorumId, derive: Callable[[], Quorum | None]
    ) -> Quorum | None:
        found = self._quorums.get((id(key), quorum_id))
        if found is None:
            found = self._quorums[id(key), quorum_id] = (key, derive())
        return found[1]

    def plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        found = self._plans.get(id(claims))
        if found is None:
            found = self._plans[id(claims)] = (claims, plan_recovery(claims))
        return found[1]


class SharingReplica(Replica):
    """A member's machine whose lists are shared."""

    def __init__(self, config: ReplicaConfig, shared: SharedLists) -> None:
        super().__init__(config)
        self._shared = shared

    def _resolve(self, quorum_id: QuorumId, change: MembersChange) -> Quorum | None:
        quorum = self._shared.quorum(
            change, quorum_id, lambda: super(SharingReplica, self)._resolve(quorum_id, change)
        )
        if quorum is not None:
            self._known_quorums[quorum.id] = quorum
        return quorum

    def _plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        return self._shared.plan(claims)


@dataclasses.dataclass(frozen=True)
class Episode:
    """What one reconfiguration cost."""

    name: str
    virtual_s: float
    messages: int
    bytes: int  # of the messages as they are encoded, without WebSocket, TLS and TCP


class ScaleWorld:
    """Steps in virtual milliseconds: everything sent in one arrives in the next."""

    def __init__(self, groups: int) -> None:
        self._config = JobConfig(
            job_id="scale", record_id="lh", history="h", heartbeat_timeout_s=1e6
        )
        self.now = 0.0
        self.messages = self.bytes = 0
        self._groups = groups
        self._shared = SharedLists()
        self._record: JournalRecord | None = None
        self._machine = LighthouseMachine(self._config)
        self._members: dict[int, SharingReplica] = {}
        self._links = 0
        self._pod: list[str] = []  # groups that failed together
        self._mail: collections.deque[tuple[int, ToLighthouse | ToMember, bool]] = (
            collections.deque()
        )
        self._from_lighthouse(self._machine.start(0.0))

    def run(self) -> Iterator[Episode]:
        yield self._episode("first quorum", self._form_first_quorum)
        yield self._episode("failure", self._fail)
        yield self._episode("join", lambda: self._join([f"g{self._groups}"]))
        yield self._episode("lighthouse restarted", self._restart)
        yield self._episode("two minutes of heartbeats", self._beat)
        yield self._episode("a tenth fails at once", self._fail_pod)
        yield self._episode("they join again", lambda: self._join(self._pod))
        yield self._episode("end", self._end)

    def _episode(self, name: str, act: Callable[[], None]) -> Episode:
        began_at, messages, bytes_ = self.now, self.messages, self.bytes
        act()
        return Episode(name, self.now - began_at, self.messages - messages, self.bytes - bytes_)

    def _form_first_quorum(self) -> None:
        for n in range(self._groups):
            self._start(f"g{n}")
        self._deliver_all()
        self._settle()
        self._step()

    def _fail(self) -> None:
        """One dies in the middle of a step; the others reduce again and commit."""
        links = list(self._members)
        victim, neighbour = links[len(links) // 2 : len(links) // 2 + 2]
        rank = self._members.pop(victim).rank
        self._from_lighthouse(self._machine.receive(LinkClosed(victim, "killed"), self.now))
        member = self._members[neighbour]
        assert member.quorum is not None
        self._from_member(
            neighbour, member.receive(CollectiveFailed(member.quorum.id, rank, "closed"), self.now)
        )
        self._deliver_all()
        self._settle()
        self._step()

    def _fail_pod(self) -> None:
        """Many die together, and the lighthouse is the first to see it."""
        for link, member in list(self._members.items())[: self._groups // POD_SHARE]:
            self._pod.append(member.config.replica_id)
            del self._members[link]
            self._from_lighthouse(self._machine.receive(LinkClosed(link, "killed"), self.now))
        self._wake()
        self._settle()
        self._step()

    def _join(self, names: list[str]) -> None:
        for name in names:
            self._start(name)
        self._deliver_all()
        self._wake()
        self._step()  # its vote adopts the proposal
        self._deliver_all()
        self._settle()
        self._step()

    def _restart(self) -> None:
        """The lighthouse comes back with its journal; every member connects again, and trains on meanwhile."""
        self._machine = LighthouseMachine(self._config, self._record)
        self._from_lighthouse(self._machine.start(self.now))
        for link, member in self._members.items():
            member.receive(LinkDown(), self.now)
            self._from_member(link, member.receive(LinkUp(), self.now))
        self._deliver_all()
        self._step()

    def _beat(self) -> None:
        for _ in range(3):
            for link, member in self._members.items():
                member.stopwatch.mark(Activity.WAITING, self.now)
                self._say(link, member.heartbeat(self.now))
            self._deliver_all()
            self.now += 60.0

    def _end(self) -> None:
        for link, member in self._members.items():
            self._from_member(link, member.receive(Leave("finished"), self.now))
        self._deliver_all()

    def _wake(self) -> None:
        """Let the time pass for which the lighthouse wants to wait, if it does."""
        deadline = self._machine.next_deadline()
        if deadline is not None and deadline < self.now + WAIT_MAX_S:
            self.now = max(self.now, deadline)
            self._from_lighthouse(self._machine.tick(self.now))
            self._deliver_all()

    def _start(self, name: str) -> None:
        self._links += 1
        link = self._links
        config = ReplicaConfig(replica_id=name, nonce=str(link), expected_replicas=self._groups)
        member = self._members[link] = SharingReplica(config, self._shared)
        self._from_member(link, member.receive(LinkUp(), self.now))
        self._from_member(link, member.receive(ReadyToJoin(), self.now))

    # ---- the links

    def _from_member(self, link: int, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._say(link, effect.message)

    def _say(self, link: int, message: ToLighthouse | ToMember) -> None:
        self.bytes += len(_encoder.encode(message))
        self._mail.append((link, message, True))

    def _from_lighthouse(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self.bytes += len(_encoder.encode(effect.message)) * len(effect.links)
                self._mail.extend((link, effect.message, False) for link in effect.links)
            elif isinstance(effect, Persist):
                self._record = effect.record

    def _deliver_all(self) -> None:
        while self._mail:
            self.now += HOP_S
            arriving, self._mail = self._mail, collections.deque()
            self.messages += len(arriving)
            for link, message, is_upwards in arriving:
                if is_upwards:
                    event = LinkMessage(link, message)  # type: ignore[arg-type]
                    self._from_lighthouse(self._machine.receive(event, self.now))
                elif link in self._members:
                    self._from_member(link, self._members[link].receive(message, self.now))  # type: ignore[arg-type]

    # ---- the collectives: every one completes everywhere at once

    def _settle(self) -> None:
        moves = {link: member.next_move() for link, member in self._members.items()}
        builds = {link: move for link, move in moves.items() if isinstance(move, Build)}
        if len(builds) < len(self._members):
            odd = next(move for move in moves.values() if not isinstance(move, Build))
            raise AssertionError(f"a member does not build the quorum but: {odd}")
        quorum = next(iter(builds.values())).quorum
        by_rank = sorted(builds, key=lambda link: self._members[link].rank or 0)
        claims = tuple(
            msgspec.structs.replace(builds[link].claim, can_relay=True) for link in by_rank
        )
        for link in by_rank:
            member = self._members[link]
            self._from_member(link, member.receive(BarrierEnded(quorum.id, claims), self.now))
            if isinstance(member.next_move(), Recover):
                self._from_member(link, member.receive(StateRecovered(quorum.id), self.now))
        self._deliver_all()

    def _step(self) -> None:
        """Reduce, vote, commit: not one message to the lighthouse, but for what a proposal's adoption costs."""
        settled = {link: member for link, member in self._members.items() if member.is_settled}
        for link, member in settled.items():
            assert member.quorum is not None
            self._from_member(link, member.receive(UnitReduced(member.quorum.id, 0), self.now))
        votes = {link: member.cast_vote(_ballot(member)) for link, member in settled.items()}
        proposals = [vote.proposal for vote in votes.values() if vote is not None]
        lowest, highest = min(proposals), max(proposals)
        for link, member in settled.items():
            vote = votes[link]
            assert vote is not None
            ended = VoteEnded(vote.quorum_id, True, lowest, highest)
            self._from_member(link, member.receive(ended, self.now))


def _ballot(member: Replica) -> Ballot:
    assert member.quorum is not None
    return Ballot(reduced_in=member.quorum.id, contributors=len(member.quorum.members))
