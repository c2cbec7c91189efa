"""The state of a member's state machine, and everything that only reads it. `replica.py` has what changes it.

One table lists every transition between the phases of a step (as in h11). A transition that it does not have is our own
bug: it raises LocalProtocolError and changes nothing. A freeze (Notice) is no transition. The phase stays, so that
Ready can report it, and until the Grant only the transitions of L2 and L5 happen. docs/protocol.md shows the table.
"""

import enum

from everstep.core.branches import Gap
from everstep.core.member.replica_events import (
    Batch,
    Beginning,
    Build,
    Compare,
    Move,
    Recover,
    Reduce,
    ReplicaConfig,
    Vote,
    VoteEnded,
    Wait,
)
from everstep.core.messages import (
    BETWEEN,
    EVALUATION,
    LOADING,
    MODEL,
    OF_THE_SCRIPT,
    Activity,
    Effect,
    Heartbeat,
    Hello,
    MembersChange,
    Refused,
    Send,
    Sever,
    applied,
)
from everstep.core.recovery import SHOWN_S, Claim, RecoveryPlan, RecoveryReport, plan_recovery
from everstep.core.status.ledger import Account, JobTime, Ledger
from everstep.core.types import (
    NAMES_MAX,
    NO_ROUND,
    FailureRound,
    Lineage,
    LineageEntry,
    LocalProtocolError,
    MemberId,
    Newest,
    Phase,
    Quorum,
    QuorumId,
    Report,
)

# of a process: they compile, allocate and fill caches, and say nothing of those that follow
STEPS_WARM_UP = 3
LONGEST_DECAY = 0.99  # a step: one slow step is forgotten after some hundred
SECTION_CHARS_MAX = 64
SECTIONS_MAX = 8  # whose time is counted apart
PAUSE_S = 1.0  # a heartbeat so late says that nothing of this process ran meanwhile
BEATS_MISSED = 4  # until the lighthouse takes a member for silent
THE_LIGHTHOUSE = "the lighthouse"
LISTS_KEPT_MAX = 16  # member lists kept so that the lighthouse may send differences
PEERS_NAMED_MAX = 16  # in each Hello; a stranger's second one has its whole quorum


class Turn(enum.Enum):
    """A transition between the phases of a step. Its value says when it happens, with the rule of docs/protocol.md."""

    STATE_TAKEN = "T1, L4: a member without state enters a quorum, or has recovered the state"
    VOTE_CAST = "T3: the vote is issued, and is a promise from here on"
    COMMITTED = "T4: everybody voted ok; L2: COMMIT, or the others committed already (late commit)"
    ABORTED = "T4: somebody voted no; L2: ABORT, or the others aborted already (late abort)"
    WENT_ON = "L2: GO_ON; what the script was given stands, and so does the vote, which is cast again in the new quorum"
    EVICTED = "L5: left out of the quorum, or found to differ from it; the state counts no more"


TRANSITIONS: dict[tuple[Phase, Turn], Phase] = {
    (Phase.RUNNING, Turn.STATE_TAKEN): Phase.RUNNING,
    (Phase.RUNNING, Turn.VOTE_CAST): Phase.VOTING,
    (Phase.RUNNING, Turn.WENT_ON): Phase.RUNNING,
    (Phase.RUNNING, Turn.EVICTED): Phase.RUNNING,
    (Phase.VOTING, Turn.COMMITTED): Phase.RUNNING,
    (Phase.VOTING, Turn.ABORTED): Phase.RUNNING,
    (Phase.VOTING, Turn.WENT_ON): Phase.RUNNING,
    (Phase.VOTING, Turn.EVICTED): Phase.RUNNING,
}


def after(phase: Phase, turn: Turn) -> Phase:
    """The phase after `turn`. Raises LocalProtocolError if that transition does not exist."""
    try:
        return TRANSITIONS[phase, turn]
    except KeyError:
        raise LocalProtocolError(f"{turn.name} cannot happen in phase {phase.name}") from None


class ReplicaState:
    """The state of one member. Read its attributes under the lock that all calls of the state machine share."""

    def __init__(self, config: ReplicaConfig) -> None:
        self.config = config
        self.member = MemberId(config.replica_id, 0)
        self.lighthouse = ""
        self.lineage: Lineage | None = None
        self.quorum: Quorum | None = None
        self.is_settled = False
        self.is_frozen = False
        self.round: FailureRound = NO_ROUND
        self.attempt = 0
        self.units = 0  # results of this attempt that the script was given: they are final
        # the try that went with the state, and its units
        self._dropped: tuple[Batch, int] | None = None
        self.phase = Phase.RUNNING
        self.vote: bool | None = None
        self.voted_for: QuorumId | None = None
        # it ended, and showed that the members' weights differ
        self.vote_to_count: VoteEnded | None = None
        self.tag: LineageEntry | None = None
        self.plan: RecoveryPlan | None = None
        self.evictions = 0
        # its state, since it entered a quorum last: the others' was another
        self.has_dropped = False
        self.has_left = False
        self.others_stay = False  # it has left a job that goes on without it
        self.refusal: Refused | None = None
        self.min_replicas = config.min_replicas
        self.objection = ""  # why this group's ranks voted no, last; a group of one knows without
        self.waiting_for = THE_LIGHTHOUSE
        self._proposals: dict[QuorumId, Quorum] = {}
        # steps of this quorum in which one with joiners had to wait for the next iteration
        self._held_back = 0
        self._lists: dict[QuorumId, Quorum] = Newest(LISTS_KEPT_MAX)
        # the newest that it severed while it had no state
        self._left_quorum: QuorumId | None = None
        self._is_up = False
        # Why the lighthouse that it asked last has refused it as a stranger; "" if it has not.
        self._stranger_because = ""
        self._warned_of = ""
        self._gaps: tuple[Gap, ...] = ()
        self._is_ready = False  # to join: no Hello before
        self.wants_to_leave = False
        self._leave_at: float | None = None
        self._gone: dict[MemberId, None] = {}  # seems so, for a lighthouse that knows nothing of it
        self._doubt_at: float | None = None  # a collective failed; when to report it again
        self._beat_at: float | None = None
        self._beat_interval_s = 0.0
        self._doing = (Activity.STARTING, 0.0)
        self._pause = (0.0, 0.0)  # the last: until when, and how long
        self._sections: tuple[str, ...] = ()
        self._had_section = False  # since it began to compute
        self._recovery: RecoveryReport | None = None  # the latest
        self._recovery_until = 0.0  # heartbeats carry it until then
        self.ledger = Ledger()
        # What the script's thread knows of the job, for people; each is replaced in one store.
        self.job_time = JobTime()
        self.saved_at: float | None = None  # the newest checkpoint
        self.loss: tuple[int, float] | None = None
        self._is_disturbed = False  # by a failure, since the training thread computed last
        self._round_booked = NO_ROUND
        self._steps = 0  # committed in this process
        self._longest_s = 0.0
        self._computed_s: dict[str, float] = {}  # by section, or what else the script did
        self._counted_at = 0.0  # last
        self._part = MODEL  # of the step
        self._shows_passes = False  # the script's module tells when a forward pass begins
        self._is_loading = False

    # ---- what the training thread is doing: its own, and without the lock (each is one store)

    def mark(self, activity: Activity, now: float) -> None:
        """The training thread begins something else. Cheap enough to call for every collective."""
        before, since = self._doing
        self._count(now)
        self._doing = (activity, now)
        if activity is Activity.COMPUTING:
            self._is_disturbed = False
            self.ledger.enter(Account.TRAINING, now)
        if before is not Activity.COMPUTING:
            return
        if self._steps > STEPS_WARM_UP and not self._had_section:
            self._longest_s = max(now - since, self._longest_s * LONGEST_DECAY)
        self._had_section = bool(self._sections)

    def _count(self, now: float) -> None:
        """The time since the last call went into what the script has done until now."""
        if self._doing[0] in OF_THE_SCRIPT:
            name = (
                EVALUATION
                if self._doing[0] is Activity.EVALUATING
                else LOADING
                if self._is_loading
                else self._part
            )
            name = self._sections[-1][:SECTION_CHARS_MAX] if self._sections else name
            if name in self._computed_s or len(self._computed_s) < SECTIONS_MAX:
                self._computed_s[name] = self._computed_s.get(name, 0.0) + now - self._counted_at
        self._counted_at = now

    def evaluate(self, now: float) -> None:
        """A forward pass in eval mode begins: a sign of life, after which anything may follow (a metric, more data)."""
        self._count(now)
        if self._doing[0] in OF_THE_SCRIPT:
            self._doing = (Activity.EVALUATING, now)

    def train(self, now: float) -> None:
        """A forward pass in training mode begins."""
        self._count(now)
        self._part, self._shows_passes = MODEL, True
        if self._doing[0] is Activity.EVALUATING:
            self._doing = (Activity.COMPUTING, now)

    def load(self, now: float, *, is_over: bool) -> None:
        """The script asks a DataLoader for a batch, or has it."""
        self._count(now)
        self._is_loading = not is_over

    def book(self, move: Move, now: float) -> None:
        """Record in the ledger what the time from now on is spent on. Training thread, under the lock."""
        is_struck = self._doubt_at is not None or self.round != self._round_booked
        if is_struck and not self._is_disturbed and self.lineage is not None:
            self._is_disturbed = True
            self.ledger.rebook(Account.DETECTING, self._doing[1], now)
        self._round_booked = self.round
        self.ledger.enter(self._account_of(move), now)

    def _account_of(self, move: Move) -> Account:
        if self.lineage is None:
            return Account.WAITING if self.quorum is None else Account.RECOVERING
        if self._doubt_at is not None and not self.is_frozen:
            return Account.DETECTING
        if self.is_frozen or not self.is_settled:
            return Account.RECONFIGURING
        is_short = (
            isinstance(move, Wait) and self.quorum is not None and self._is_short(self.quorum)
        )
        awaits_joiners = (
            self.plan is not None and self.plan.source_of and self.plan.lineage.step == self.step
        )
        if is_short or awaits_joiners:
            return Account.WAITING
        return Account.RECONFIGURING if self._is_disturbed else Account.TRAINING

    def step_ended(self) -> None:
        """The script goes on to the next one."""
        self._part = BETWEEN if self._shows_passes else MODEL

    def open_section(self, name: str, now: float) -> None:
        """Until it is closed nobody calls this member stuck."""
        self._count(now)
        self._had_section = True
        self._sections = (*self._sections, name)

    def close_section(self, now: float) -> None:
        self._count(now)
        self._sections = self._sections[:-1]
        if self._doing[0] in OF_THE_SCRIPT:
            self._doing = (self._doing[0], now)

    def heartbeat(self, now: float) -> Heartbeat:
        activity, since = self._doing
        if self._beat_at is not None and now - self._beat_at >= PAUSE_S:
            self._pause = (now, now - self._beat_at)
        if self.lineage is None:  # a group reports its recovery until every rank has its part
            self._recovery_until = now + SHOWN_S
        paused_until, paused_s = self._pause
        if since < paused_until:
            since += paused_s  # its own lateness is held against nobody
        return Heartbeat(
            step=max(0, self.step),
            phase=int(self.phase),
            activity=activity,
            activity_s=max(0.0, now - since),
            section=self._sections[-1][:SECTION_CHARS_MAX] if self._sections else "",
            steps=self._steps,
            longest_s=self._longest_s,
            computed_ms={
                name: round(seconds * 1e3) for name, seconds in self._computed_s.copy().items()
            },
            spent=self.ledger.spent(now),
            recovery=self._recovery if now < self._recovery_until else None,
            job_time=self.job_time,
            saved_s_ago=max(0.0, now - self.saved_at) if self.saved_at is not None else 0.0,
            loss=self.loss,
        )

    def show_recovery(self, report: RecoveryReport, now: float) -> list[Effect]:
        """Report how the current fetch is going. Any thread, under the lock.

        Its beginning and its end are sent to the lighthouse at once.
        """
        return (
            [Send(self.heartbeat(now))]
            if self._is_turn(report) and self._beat_at is not None
            else []
        )

    def _is_turn(self, report: RecoveryReport) -> bool:
        before, self._recovery = self._recovery, report
        return before is None or (before.quorum_id, before.outcome) != (
            report.quorum_id,
            report.outcome,
        )

    # ---- questions

    @property
    def waits_since(self) -> float | None:
        """Since when it has been waiting for others in collectives; None if it is not."""
        activity, since = self._doing
        waits_for_lighthouse = self.is_frozen or self._doubt_at is not None
        if activity is not Activity.WAITING or waits_for_lighthouse or self.quorum is None:
            return None
        return since if len(self.quorum.members) > 1 else None

    @property
    def probe_after_s(self) -> float:
        """How long a collective may take before anybody asks why: as long as the lighthouse waits for a heartbeat."""
        return BEATS_MISSED * self._beat_interval_s

    @property
    def step(self) -> int:
        """Committed steps; -1 without state."""
        return self.lineage.step if self.lineage is not None else -1

    @property
    def rank(self) -> int | None:
        return self.quorum.rank_of(self.member) if self.quorum is not None else None

    @property
    def awaits_plan(self) -> bool:
        """The quorum's barrier has not ended on every rank of the group, and nothing has interrupted it."""
        is_undecided = self.plan is None and not self.is_settled and self._doubt_at is None
        return is_undecided and self.quorum is not None and not self.is_frozen and not self.has_left

    def next_move(self, *, at_vote: bool = False) -> Move:
        """What the training thread must do next. `at_vote`: the script has all results and wants the step decided."""
        if self.has_left:
            return Wait("this group has left the job")
        if self.quorum is None:
            return Wait(self.waiting_for)
        if self.is_frozen:
            return Wait(f"failure round {self.round}")
        if self._doubt_at is not None:
            return Wait("a collective failed; the lighthouse decides")
        if not self.is_settled:
            if self.plan is None or self.lineage is not None:
                return Build(self.quorum, Claim(self.lineage, self.attempt, self.units))
            rank = self.quorum.rank_of(self.member)
            assert rank is not None
            return Recover(
                self.quorum, self.plan.source_of[rank], self.plan.lineage, self.plan.donors_of(rank)
            )
        if self.phase is Phase.VOTING:
            return Compare(self.quorum) if self.vote_to_count is not None else Wait("the vote")
        return self._move_to_vote(self.quorum) if at_vote else Reduce(self.quorum, self.attempt)

    def _is_short(self, quorum: Quorum) -> bool:
        return len(quorum.members) < self.min_replicas

    def _move_to_vote(self, quorum: Quorum) -> Move:
        is_short = self._is_short(quorum)
        if is_short and self.vote is None and not self._proposals:
            return Wait(
                f"{len(quorum.members)} replica groups are fewer than min_replicas={self.min_replicas}"
            )
        # Too few to commit, but others want in: a vote that says no lets them (T4 adopts whatever the vote says).
        return Vote(quorum, must_be_no=is_short and self.vote is None)

    @property
    def batch(self) -> Batch:
        """The current attempt."""
        return Batch(self.step, self.attempt, self.evictions)

    def given_in(self, batch: Batch) -> int:
        """How many results the script gets in `batch`, even if the state was dropped since.

        A late rank must get them, too: the other ranks' scripts have them, and may wait for this rank in a collective
        of the group.
        """
        if batch == self.batch:
            return self.units
        return self._dropped[1] if self._dropped is not None and self._dropped[0] == batch else 0

    @property
    def has_begun(self) -> bool:
        """The group's leader has begun the batch that is next on this rank. Always false on the leader."""
        return False

    def beginning(self) -> Beginning:
        """Describes a batch that this group begins now."""
        return Beginning(
            self.batch, self.quorum.member_ids if self.quorum is not None else (), self.member
        )

    def report(self) -> Report:
        return Report(
            member=self.member,
            quorum_id=self.quorum.id if self.quorum is not None else None,
            is_unsettled=self.is_frozen or not self.is_settled or self._doubt_at is not None,
            lineage=self.lineage,
            attempt=self.attempt,
            phase=self.phase,
            vote=self.vote,
            tag=self.tag,
            voted_for=self.voted_for if self.phase is Phase.VOTING else None,
            has_dropped=self.has_dropped,
            newest=max(self._lists, default=None),
        )

    def hello(self) -> Hello:
        config = self.config
        last = self.quorum or max(self._lists.values(), key=lambda known: known.id, default=None)
        peers = last.member_ids[:PEERS_NAMED_MAX] if last is not None else ()
        return Hello(
            report=self.report(),
            nonce=config.nonce,
            store=config.store,
            recovery=config.recovery,
            lighthouse=self.lighthouse,
            expected_replicas=config.expected_replicas,
            min_replicas=config.min_replicas,
            init_sync=config.init_sync,
            start_step=config.start_step,
            workers=config.workers,
            quorum=self.quorum if self._stranger_because else None,
            gone=tuple(self._gone)[:NAMES_MAX] if self.quorum is not None else (),
            script=config.script,
            releases=config.releases,
            drain_grace_s=config.drain_grace_s,
            gaps=self._gaps,
            peers=tuple(member.replica_id for member in peers),
            round=self.round,
        )

    # ---- entering and leaving quorums

    def _leave_group(self) -> list[Effect]:
        out: list[Effect] = []
        if self.quorum is not None:
            self._left_quorum = self.quorum.id
            out.append(Sever(self.quorum.id))
        self.quorum, self.plan, self._doubt_at = None, None, None
        self.is_settled = False
        self._proposals.clear()
        return out

    def _cut(self) -> list[Effect]:
        """Abort its collectives: it has left, and may wait in one that has no deadline."""
        return [Sever(self.quorum.id)] if self.quorum is not None else []

    def _enter(self, quorum: Quorum) -> None:
        self.quorum, self.plan, self._doubt_at = quorum, None, None
        self.vote_to_count = None
        self.is_settled = False
        self._gone.clear()
        self._held_back = 0
        self._lists[quorum.id] = quorum
        for older in [q for q in self._proposals if q <= quorum.id]:
            del self._proposals[older]

    def _resolve(self, quorum_id: QuorumId, change: MembersChange) -> Quorum | None:
        base = self._lists.get(change.base) if change.base is not None else None
        if change.base is not None and base is None:
            return None
        quorum = applied(change, quorum_id, base)
        self._lists[quorum.id] = quorum
        return quorum

    def _plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        return plan_recovery(claims)

    # ---- bookkeeping

    def _is_live(self, quorum_id: QuorumId) -> bool:
        is_current = self.quorum is not None and quorum_id == self.quorum.id
        return is_current and self.is_settled and not self.is_frozen and self._doubt_at is None

    def _commit(self) -> None:
        if self.tag is None or self.lineage is None:
            raise LocalProtocolError(f"nothing to commit: {self.report()}")
        lineage = self.lineage.extended(self.tag)
        self._turn(Turn.COMMITTED)
        self.lineage = lineage
        self._steps += 1
        self._begin_attempt(0)

    def _abort(self, next_attempt: int) -> None:
        self._turn(Turn.ABORTED)
        self._begin_attempt(next_attempt)

    def _begin_attempt(self, attempt: int) -> None:
        self.attempt, self.units = attempt, 0
        self.tag, self.vote, self.voted_for = None, None, None

    def _turn(self, turn: Turn) -> None:
        """Make a transition. Nothing else changes the phase."""
        self.phase = after(self.phase, turn)
