"""The state machines of the ranks of a replica group: rank 0 is its leader, the others are its followers.

The leader applies the rules of replica.py when every rank has done its part:

    barrier ended, gradients reduced    counts when all ranks have reported it
    state recovered                     when all ranks have fetched it; then they apply it
    vote                                ok if every rank's ballot is; cast when all ballots are in
    collective failed, drain            at once, whichever rank reports it
    Ready (answer to a Notice)          when all ranks have aborted their collectives
    heartbeat, Hello                    only while every rank is heard
    Goodbye                             when all ranks have left

A rank's report names the quorum, step and attempt that it is about, so that a late one changes nothing.

A follower asks its training thread for the same moves as replica.py does, except the group's vote, which only the
leader casts. It decides nothing. It reports its results to the leader, and the leader's next View says what follows
from them.
"""

import collections
import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import (
    AllLeft,
    Applied,
    Apply,
    AskToLeave,
    Ballot,
    BarrierEnded,
    Began,
    Beginning,
    Build,
    CollectiveFailed,
    Compare,
    Compared,
    Decided,
    FromRank,
    GroupEnds,
    Leave,
    LinkUp,
    Move,
    Outcome,
    RankBeat,
    RankDid,
    RankEvent,
    RankFroze,
    ReadyToJoin,
    Recover,
    Reduce,
    ReplicaConfig,
    ReplicaEvent,
    StateRecovered,
    StepKey,
    ToFollower,
    ToLeader,
    TrainAlone,
    UnitReduced,
    View,
    Vote,
    VoteCast,
    Wait,
)
from everstep.core.member.replica_state import ReplicaState
from everstep.core.messages import (
    MODEL,
    Activity,
    Effect,
    Heartbeat,
    Hello,
    Log,
    Ready,
    Send,
    Sever,
    Tell,
    ToMember,
)
from everstep.core.recovery import RecoveryReport, merged
from everstep.core.types import NO_ROUND, FailureRound, LocalProtocolError, Phase, Quorum, QuorumId

OWN = 0  # the leader's rank in its group
SILENT_AFTER_S = 0.5  # before Welcome has told the interval


class Leader(Replica):
    """The leader of a group of `group_size` ranks, at least two. Its followers are connected from the start."""

    def __init__(self, config: ReplicaConfig, group_size: int, now: float) -> None:
        super().__init__(config)
        self.group_size = group_size
        # By kind: what the ranks have reported. Of the quorum or attempt at hand, where an event belongs to one.
        self._reports: collections.defaultdict[type, dict[int, Any]] = collections.defaultdict(dict)
        self._quorum_id: QuorumId | None = None
        self._key: StepKey | None = None
        self._vouching = Vouching(range(1, group_size), now)
        self._is_alone = False  # without a lighthouse
        self._severed: QuorumId | None = None
        self._shown: View | None = None
        self._shown_quorum: Quorum | None = None
        self._batches = 0
        # every rank has its part of the state; this one has yet to put it in place
        self._has_to_apply = False

    def receive(self, event: ToMember | ReplicaEvent | FromRank, now: float) -> list[Effect]:
        if isinstance(event, FromRank):
            return self._finish(self._from_rank(event.rank, event.message, now), now)
        return self._finish(self._from_own(event, now), now)

    def tick(self, now: float) -> list[Effect]:
        return self._finish(super().tick(now), now)

    def heartbeat(self, now: float) -> Heartbeat:
        """The heartbeat of the whole group."""
        return self._vouching.heartbeat(super().heartbeat(now))

    def show_recovery(self, report: RecoveryReport, now: float) -> list[Effect]:
        return self._finish(super().show_recovery(report, now), now)

    @property
    def has_everyone_left(self) -> bool:
        return len(self._reports[Leave]) == self.group_size

    def next_move(self, *, at_vote: bool = False) -> Move:
        move, reports = super().next_move(at_vote=at_vote), self._reports
        if self._has_to_apply:
            return Apply()
        match move:
            case Recover() if OWN in reports[StateRecovered]:
                return Wait("the other ranks of this group to recover")
            case Reduce() if OWN in reports[UnitReduced]:
                return Wait("the other ranks' reductions")
            case Vote() if OWN in reports[Ballot] and len(reports[Ballot]) < self.group_size:
                return Wait("the other ranks' votes")
            case Compare() if OWN in reports[Compared]:
                return Wait("the other ranks to compare their weights")
        return move

    def cast_ballot(self, ballot: Ballot) -> tuple[VoteCast | None, list[Effect]]:
        if (
            not self.is_settled
            or self.is_frozen
            or self._doubt_at is not None
            or self.phase is not Phase.RUNNING
        ):
            return None, []
        ballots = self._reports[Ballot]
        ballots[OWN] = ballot
        return self.cast_vote(_of_group(ballots)) if len(ballots) == self.group_size else None, []

    def begin_batch(self) -> list[Effect]:
        self._batches += 1
        self.objection = ""
        return [Tell(Began(self._batches, self.batch))]

    def end_batch(self, outcome: Outcome) -> list[Effect]:
        return [Tell(Decided(self._batches, outcome))]

    def _from_own(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        match event:
            case ReadyToJoin(start_step):
                self._start_from(start_step)
            case Applied():
                self._has_to_apply = False
                return []
            case TrainAlone():
                self._is_alone = True
        if isinstance(event, RankEvent):
            return self._rank_did(OWN, event, self._key, now)
        return super().receive(event, now)

    def _from_rank(self, rank: int, message: ToLeader, now: float) -> list[Effect]:
        if not 0 < rank < self.group_size:
            raise LocalProtocolError(f"a message of rank {rank} in a group of {self.group_size}")
        self._vouching.heard_at[rank] = now
        match message:
            case RankBeat():
                self._vouching.beats[rank] = message
            case RankFroze(round_):
                self._vouching.froze(rank, round_)
            case RankDid(Compared() | CollectiveFailed() as event, key) if event.detail:
                told = msgspec.structs.replace(event, detail=f"rank {rank}: {event.detail}")
                return self._rank_did(rank, told, key, now)
            case RankDid(event, key):
                return self._rank_did(rank, event, key, now)
        return []

    def _rank_did(
        self, rank: int, event: RankEvent, key: StepKey | None, now: float
    ) -> list[Effect]:
        """`key` is the attempt that it happened in."""
        if isinstance(event, AskToLeave) and self._is_alone:  # there is nobody to ask
            self.has_left = True
            return []
        if isinstance(event, CollectiveFailed | AskToLeave):
            return super().receive(event, now)
        if not self._is_timely(event, key):
            return []
        reports = self._reports[type(event)]
        reports[rank] = event
        return self._all_did(event, reports, now) if len(reports) == self.group_size else []

    def _is_timely(self, event: RankEvent, key: StepKey | None) -> bool:
        match event:
            case BarrierEnded(quorum_id) | StateRecovered(quorum_id):
                return quorum_id == self._quorum_id
            case UnitReduced(quorum_id, unit):
                return (key, quorum_id, unit) == (
                    self._key,
                    self._quorum_id,
                    self.units,
                ) and not self.is_frozen
            case Compared(quorum_id):
                return (key, quorum_id) == (
                    self._key,
                    self._quorum_id,
                ) and self.vote_to_count is not None
            case Ballot():
                return key == self._key
        return True

    def _all_did(self, event: RankEvent, reports: dict[int, Any], now: float) -> list[Effect]:
        """Every rank has reported such an event, this one last."""
        match event:
            case ReadyToJoin():
                return super().receive(ReadyToJoin(), now)
            case BarrierEnded():
                return super().receive(reports[OWN], now)  # it has the claims
            case StateRecovered() if self.lineage is None:
                out = super().receive(event, now)
                self._has_to_apply |= self.lineage is not None
                return [*out, *self._send(self.heartbeat(now))]  # the group's recovery has ended
            case UnitReduced():
                reports.clear()
                return super().receive(event, now)
            case Compared():
                found = sorted(reports.items())
                _, worst = max(
                    found, key=lambda item: (item[1].difference, bool(item[1].detail), -item[0])
                )
                return super().receive(worst, now)
            case Leave():
                return [*super().receive(reports[OWN], now), Tell(AllLeft())]
        return []

    def _finish(self, effects: list[Effect], now: float) -> list[Effect]:
        """Follow the group into a new quorum or attempt, hold messages back, and send followers what changed."""
        self._vouching.interval_s = self._beat_interval_s
        self._forget_what_is_over()
        out: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Sever):
                self._severed = (
                    effect.up_to if self._severed is None else max(self._severed, effect.up_to)
                )
            if not isinstance(effect, Send) or self._vouching.may_send(effect, now):
                out.append(effect)
        if self._is_up:
            if self._vouching.takes_ready(self.round):
                out += self._send(Ready(self.round, self.report()))
            if self._vouching.takes_hello(now):
                out += super().receive(LinkUp(), now)
        view = self._view()
        if view != self._shown:
            # The followers have the quorum of the last view already.
            shown = (
                view
                if view.quorum != self._shown_quorum
                else msgspec.structs.replace(view, quorum=None)
            )
            self._shown, self._shown_quorum = view, view.quorum
            out.append(Tell(shown))
        return out

    def _forget_what_is_over(self) -> None:
        quorum_id = self.quorum.id if self.quorum is not None else None
        key = None
        if quorum_id is not None and self.lineage is not None:
            key = StepKey(quorum_id, self.step, self.attempt)
        over: list[type] = [BarrierEnded, StateRecovered] if quorum_id != self._quorum_id else []
        over += [UnitReduced, Ballot, Compared] if key != self._key else []
        for kind in over:
            self._reports[kind].clear()
        self._quorum_id, self._key = quorum_id, key

    def _view(self) -> View:
        # Without a lighthouse the quorum is there before the step of the newest checkpoint is known.
        is_early = self._is_alone and OWN not in self._reports[ReadyToJoin]
        quorum = None if is_early else self.quorum
        return View(
            member=self.member,
            lighthouse=self.lighthouse,
            round=self.round,
            severed=self._severed,
            quorum_id=quorum.id if quorum is not None else None,
            quorum=quorum,
            lineage=None if is_early else self.lineage,
            attempt=self.attempt,
            units=self.units,
            evictions=self.evictions,
            is_settled=self.is_settled,
            is_frozen=self.is_frozen,
            is_in_doubt=self._doubt_at is not None,
            has_left=self.has_left or OWN in self._reports[Leave],
            others_stay=self.others_stay,
            is_comparing=self.vote_to_count is not None,
            plan=self.plan,
            refusal=self.refusal,
            waiting_for=self.waiting_for,
            beat_interval_s=self._beat_interval_s,
        )


def _of_group(by_rank: Mapping[int, Ballot]) -> Ballot:
    """The group's ballot, made from the ballots of all ranks."""
    ballots = [ballot for _, ballot in sorted(by_rank.items())]
    weights = [ballot.weights for ballot in ballots]
    return msgspec.structs.replace(
        ballots[OWN],
        objection=_objection(ballots),
        samples=_digest([ballot.samples for ballot in ballots]),
        weights=_number(weights) if any(digest is not None for digest in weights) else None,
    )


def _objection(ballots: list[Ballot]) -> str:
    for rank, ballot in enumerate(ballots):
        if ballot.objection:
            return ballot.objection if rank == OWN else f"rank {rank}: {ballot.objection}"
    if len({(ballot.shares, ballot.reduced_in) for ballot in ballots}) > 1:
        return "the ranks of this group contributed different numbers of batches"
    return ""


def _digest(parts: list[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(parts), digest_size=16).digest()


def _number(weights: list[int | None]) -> int:
    """A digest of 62 bits, like each rank's."""
    return int.from_bytes(_digest([repr(weights).encode()])[:8], "little") >> 2


class Vouching:
    """Holds messages back while the leader cannot speak for every rank of the group.

    A rank that is stopped or unreachable must not hide behind a healthy leader. The whole group then looks silent to
    the lighthouse, as a single process would. So the leader sends Ready only when every rank has aborted its
    collectives, and heartbeats and Hello only while it hears every rank.
    """

    def __init__(self, ranks: Iterable[int], now: float) -> None:
        self.interval_s = 0.0  # in which every rank must be heard
        self.heard_at = dict.fromkeys(ranks, now)
        self.beats: dict[int, RankBeat] = {}  # the latest of each rank
        self._froze: dict[int, FailureRound] = dict.fromkeys(self.heard_at, NO_ROUND)
        self._owes_ready = False
        self._owes_hello = False

    def heartbeat(self, own: Heartbeat) -> Heartbeat:
        """The group waits for other groups when all of its ranks do. Until then, say what the busiest rank does."""
        beats = self.beats.values()
        doings = [
            (own.activity, own.activity_s, own.section),
            *((b.activity, b.activity_s, b.section) for b in beats),
        ]
        busy = [doing for doing in doings if doing[0] is not Activity.WAITING] or doings
        activity, activity_s, section = max(busy, key=lambda doing: (bool(doing[2]), doing[1]))
        longest_s = max([own.longest_s, *(beat.longest_s for beat in beats)])
        recovery = merged(
            [own.recovery, *(beat.recovery for beat in beats)], ranks=1 + len(self.heard_at)
        )
        doing = {
            "activity": activity,
            "activity_s": activity_s,
            "section": section,
            "longest_s": longest_s,
        }
        return msgspec.structs.replace(own, **doing, **self._computed(own), recovery=recovery)

    def _computed(self, own: Heartbeat) -> dict[str, object]:
        """By whom the group's other ranks wait for: they do so within the model, so that is where they are longer."""
        ranks = {
            0: own.computed_ms,
            **{rank: beat.computed_ms for rank, beat in self.beats.items()},
        }
        most = {
            name: max(spent.get(name, 0) for spent in ranks.values())
            for spent in ranks.values()
            for name in spent
        }
        most[MODEL] = min(spent.get(MODEL, 0) for spent in ranks.values())
        slowest = max(ranks, key=lambda rank: sum(ranks[rank].values()) - ranks[rank].get(MODEL, 0))
        return {"computed_ms": most, "slowest_rank": slowest}

    def froze(self, rank: int, round_: FailureRound) -> None:
        self._froze[rank] = max(round_, self._froze[rank])

    def may_send(self, effect: Send, now: float) -> bool:
        """Whether to send it now. A new Ready or Hello is sent later, a heartbeat is dropped."""
        match effect.message:
            case Ready(round_):
                self._owes_ready = not self._have_all_frozen(round_)
                return not self._owes_ready
            case Heartbeat():
                return not self._is_anyone_silent(now)
            case Hello():
                # it says everything
                self._owes_hello, self._owes_ready = self._is_anyone_silent(now), False
                return not self._owes_hello
        return True

    def takes_ready(self, round_: FailureRound) -> bool:
        """Whether a held Ready is due: all ranks have frozen. The caller makes a new one."""
        is_due = self._owes_ready and self._have_all_frozen(round_)
        self._owes_ready &= not is_due
        return is_due

    def takes_hello(self, now: float) -> bool:
        """Whether a held Hello is due. The caller makes a new one."""
        is_due = self._owes_hello and not self._is_anyone_silent(now)
        self._owes_hello &= not is_due
        return is_due

    def _have_all_frozen(self, round_: FailureRound) -> bool:
        return all(froze >= round_ for froze in self._froze.values())

    def _is_anyone_silent(self, now: float) -> bool:
        limit = self.interval_s or SILENT_AFTER_S
        return any(now - heard_at > limit for heard_at in self.heard_at.values())


# ---- the other ranks

BEAT_S = 0.125  # at least as often
IN_DOUBT = 0.0  # a follower's doubt has no deadline: the leader's has


class Follower(ReplicaState):
    """Only events change it. Read its attributes under the lock."""

    def __init__(self, config: ReplicaConfig) -> None:
        super().__init__(config)
        self.min_replicas = 0  # the leader's business
        self.waiting_for = "the leader of this group"
        self.has_view = False
        self.has_everyone_left = False
        # By number: the leader may be a batch ahead, after an eviction that this rank's script has yet to notice.
        self._began: dict[int, Beginning] = {}
        self._decided: dict[int, Outcome] = {}
        self.beat_interval_s = 0.0
        self._batches_ended = 0
        self._severed: QuorumId | None = None
        self._has_to_apply = False  # every rank has its part of the state
        self._is_comparing = False
        # by kind of event: the quorum or attempt of the last one
        self._told: dict[type, object] = {}

    def receive(self, event: ToFollower | ReplicaEvent, now: float) -> list[Effect]:  # noqa: ARG002
        match event:
            case View():
                return self._show(event)
            case Began(number, batch):
                self._began[number] = Beginning(batch, self.beginning().members, self.member)
                return []
            case Decided(number, outcome):
                self._decided[number] = outcome
                return []
            case AllLeft():
                self.has_everyone_left = True
                return []
            case GroupEnds():  # the shell acts on it
                return []
        return self._from_own(event)

    def tick(self, now: float) -> list[Effect]:  # noqa: ARG002
        return []

    def next_deadline(self) -> float | None:
        return None

    def beat(self, now: float) -> RankBeat:
        """What this rank's training thread is doing; the leader adds it to the group's heartbeat."""
        own = self.heartbeat(now)
        self._beat_at = now + self.beat_interval_s
        return RankBeat(
            own.activity, own.activity_s, own.section, own.longest_s, own.recovery, own.computed_ms
        )

    def show_recovery(self, report: RecoveryReport, now: float) -> list[Effect]:
        return [Tell(self.beat(now))] if self._is_turn(report) else []

    @property
    def beat_after_s(self) -> float:
        """Half a heartbeat interval at most, so that the leader does not take one late beat for silence."""
        return min(BEAT_S, self.beat_interval_s / 2) if self.beat_interval_s > 0 else BEAT_S

    def next_move(self, *, at_vote: bool = False) -> Move:
        move, key = super().next_move(at_vote=at_vote), self._key
        if self._has_to_apply:
            return Apply()
        match move:
            case Build(quorum) if self._told.get(BarrierEnded) == quorum.id:
                return Wait("the other ranks of this group to settle")
            case Recover(quorum) if self._told.get(StateRecovered) == quorum.id:
                return Wait("the other ranks of this group to recover")
            case Reduce() if not self.has_begun:
                return Wait("the leader of this group to begin the step")
            case Reduce() if self._told.get(UnitReduced) == (key, self.units):
                return Wait("the other ranks' reductions")
            case Vote(quorum) if self._told.get(Ballot) == key:
                compares = self._is_comparing and self._told.get(Compared) != key
                return Compare(quorum) if compares else Wait("the vote")
        return move

    def cast_ballot(self, ballot: Ballot) -> tuple[VoteCast | None, list[Effect]]:
        key = self._key
        if self.is_frozen or not self.is_settled or self._doubt_at is not None or key is None:
            return None, []
        self._told[Ballot] = key
        return None, [Tell(RankDid(ballot, key))]

    @property
    def has_begun(self) -> bool:
        """The leader's script has begun the batch that is next on this rank.

        This rank must begin it even while `next_move` asks for something else. The leader's script may wait for it in a
        collective of the group, and until then the group cannot enter another quorum.
        """
        return self._batch_number in self._began

    def begin_batch(self) -> Beginning:
        """The next batch as the leader began it. Call it once it `has_begun`."""
        return self._began[self._batch_number]

    def end_batch(self) -> Outcome | None:
        """How the batch ended; None until the leader has said so."""
        outcome = self._decided.pop(self._batch_number, None)
        if outcome is not None:
            self._began.pop(self._batch_number, None)
            self._batches_ended += 1
        return outcome

    @property
    def _batch_number(self) -> int:
        return self._batches_ended + 1

    def _show(self, view: View) -> list[Effect]:
        if view.lineage is not None and view.lineage.step == self.step + 1:
            self._steps += 1
        if self.lineage is None and view.lineage is not None and StateRecovered in self._told:
            # In any other quorum it has founded the history.
            self._has_to_apply |= view.quorum_id == self._told[StateRecovered]
        if view.evictions != self.evictions:
            self._dropped = (self.batch, self.units)
        round_ = self.round
        self.has_view = True
        self.quorum = self._quorum_of(view)
        self.member, self.lighthouse, self.round = view.member, view.lighthouse, view.round
        self.lineage, self.attempt, self.units = view.lineage, view.attempt, view.units
        self.evictions = view.evictions
        self.is_settled, self.is_frozen, self.plan = view.is_settled, view.is_frozen, view.plan
        self.has_left, self.others_stay = view.has_left, view.others_stay
        self.refusal, self.waiting_for = view.refusal, view.waiting_for
        self.beat_interval_s, self._is_comparing = view.beat_interval_s, view.is_comparing
        is_in_doubt = view.is_in_doubt or (CollectiveFailed, view.quorum_id) in self._told.items()
        self._doubt_at = IN_DOUBT if is_in_doubt else None
        out: list[Effect] = []
        if view.severed is not None and (self._severed is None or view.severed > self._severed):
            self._severed = view.severed
            out.append(Sever(view.severed))
        if view.round != round_:
            out.append(Tell(RankFroze(view.round)))
        return out

    def _from_own(self, event: ReplicaEvent) -> list[Effect]:
        """Tell the leader, unless what the event is about is over."""
        key, quorum_id = self._key, self._quorum_id
        out: list[Effect] = []
        match event:
            case Applied():
                self._has_to_apply = False
                return []
            case BarrierEnded():
                if self.is_frozen or event.quorum_id != quorum_id:
                    return []
                self._told[BarrierEnded] = quorum_id
                event = BarrierEnded(event.quorum_id, ())  # the leader has the same claims
            case StateRecovered():
                if event.quorum_id != quorum_id:
                    return []
                self._told[StateRecovered] = quorum_id
                out.append(Log("rank recovered", {"quorum": str(quorum_id)}))
            case UnitReduced():
                if key is None or not self._is_live(event.quorum_id):
                    return []
                self._told[UnitReduced] = key, event.unit
                return [Tell(RankDid(event, key))]
            case Compared():
                if key is None or event.quorum_id != quorum_id:
                    return []
                self._told[Compared] = key
                return [Tell(RankDid(event, key))]
            case CollectiveFailed(_, peer, detail):
                if self.is_frozen or event.quorum_id != quorum_id:
                    return []
                self._told[CollectiveFailed], self._doubt_at = quorum_id, IN_DOUBT
                out.append(
                    Log(
                        "collective failed",
                        {"quorum": str(quorum_id), "peer": peer, "detail": detail},
                    )
                )
            case AskToLeave():
                self.wants_to_leave = True
            case ReadyToJoin() | Leave():
                pass
            case _:
                raise LocalProtocolError(f"unknown event {event!r}")
        return [*out, Tell(RankDid(event))]

    @property
    def _quorum_id(self) -> QuorumId | None:
        return self.quorum.id if self.quorum is not None else None

    @property
    def _key(self) -> StepKey | None:
        if self.quorum is None or self.lineage is None:
            return None
        return StepKey(self.quorum.id, self.step, self.attempt)

    def _quorum_of(self, view: View) -> Quorum | None:
        if view.quorum is not None or view.quorum_id is None:
            return view.quorum
        if view.quorum_id != self._quorum_id:
            raise LocalProtocolError(
                f"a view of quorum {view.quorum_id}, which this rank was never shown"
            )
        return self.quorum
