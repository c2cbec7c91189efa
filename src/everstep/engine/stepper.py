"""Follows the machine's moves on the training thread: settles quorums, reduces, votes, until a step is decided.

The script's thread is the only one here. Collectives end early when the link thread severs them; then the machine says
how to go on. Nothing that was computed is computed again, and nothing that the script was given changes.
"""

import dataclasses
import time
from collections.abc import Callable
from typing import Any, NoReturn

from everstep.core.member.replica_events import (
    Applied,
    Apply,
    Ballot,
    Beginning,
    Build,
    Compare,
    Compared,
    Difference,
    Move,
    Outcome,
    ReadyToJoin,
    Recover,
    Reduce,
    UnitReduced,
    Vote,
    VoteCast,
    VoteEnded,
    Wait,
)
from everstep.core.messages import Activity, Effect
from everstep.core.types import MemberId, Quorum, QuorumId
from everstep.engine.buckets import GradientReduction
from everstep.engine.comparison import NOTHING, Comparison, Verdict, are_equal, extremes
from everstep.engine.header import Contribution, Contributions, StepHeader
from everstep.engine.journal import Reduction, StepJournal
from everstep.engine.presence import REDUCTION, VOTE, Presence
from everstep.engine.recovering import WAIT_SLICE_S, Recovery, reporting
from everstep.errors import ConfigError, GroupDrained, OperationsDiffer, PeerLost, StepInterrupted

SAY_WAITING_AFTER_S = 1.0


@dataclasses.dataclass(frozen=True)
class StepResult:
    """What `step()` came to; true when the step committed, which is so on every member or on none.

    `step` counts committed steps; `participants` put gradients in; `why` says why it did not commit; `loss` is what a
    closure returned.
    """

    committed: bool
    step: int
    participants: int
    why: str = ""
    loss: Any = None
    # For Everstep itself:
    contributions: Contributions = dataclasses.field(
        default_factory=Contributions, repr=False, compare=False
    )
    saves: bool = dataclasses.field(default=False, repr=False)  # a checkpoint is due
    # this group lost its place, and its state with it
    is_left_out: bool = dataclasses.field(default=False, repr=False)

    def __bool__(self) -> bool:
        return self.committed


class Stepper:
    """`begin` opens a step, `append` reduces something in it, `decide` ends it."""

    def __init__(
        self,
        presence: Presence,
        recovery: Recovery,
        comparison: Comparison,
        contribution: Callable[[], Contribution],
        ends_iteration: Callable[[], bool],
    ) -> None:
        self._presence = presence
        self._replica = presence.replica  # read under `presence.changed`
        self.recovery = recovery
        self._comparison = comparison
        self._journal = StepJournal()
        self._contribution = contribution
        self._ends_iteration = ends_iteration
        self._headers: list[StepHeader] = []
        self._begun: Beginning | None = None
        self._is_at_vote = False
        self._objection = ""
        self._digest: int | None = None  # of the weights that the step began with
        self.has_begun = False  # a step, in this process
        self._said = ""  # what it was last said to wait for
        self._overruled_by: MemberId | None = None

    # ---- what the rest of train/ calls

    @property
    def is_open(self) -> bool:
        """Something was reduced, or is being reduced, since the last decision."""
        return self._begun is not None and bool(self._journal.units)

    @property
    def is_left_out(self) -> bool:
        """Since its last step."""
        with self._presence.changed:
            return self.has_begun and self._begun is None and self._replica.lineage is None

    @property
    def contributions(self) -> Contributions:
        """Everybody's, in the backward passes whose results the script was given."""
        found = Contributions()
        for header in self._headers:
            found = header.contributions.after(found)
        return found

    def drawn_among(self) -> Beginning:
        """Whom the batch at hand was begun with; before that, whom it would be begun with now."""
        with self._presence.changed:
            return self._begun or self._replica.beginning()

    def begin(self) -> bool:
        """Be a settled member that holds the state: joins, recovers, builds as needed. Cheap when nothing is to do.

        A follower begins what its leader has begun, settled or not: the leader's script may wait for this one's.
        Returns False if the step was begun already.
        """
        if self._begun is not None:
            return False
        replica = self._replica
        with self._presence.changed:
            if self._presence.leaves_alone or (replica.has_left and not replica.has_begun):
                raise GroupDrained
        if not self.has_begun:
            self.has_begun = True
            self._presence.feed(ReadyToJoin(self.recovery.checkpoints.newest()))
        self.recovery.save_if_due()
        self._drive(lambda move: isinstance(move, Reduce) or replica.has_begun)
        self._begun = self._presence.begin_batch()
        return True

    def settle(self) -> None:
        """As `begin`, and again if a failure has come since: others may wait for this member to build the new group."""
        self.begin()
        self._drive(lambda move: isinstance(move, Reduce))

    def append(self, reduction: Reduction) -> None:
        """Add a reduction to the step and, where the group is up, issue it at once."""
        self.begin()
        carrier = reduction if isinstance(reduction, GradientReduction) else None
        if not self._headers or (carrier is not None and self._journal.is_between_units):
            header = StepHeader(self._contribution())
            self._headers.append(header)
            if carrier is None or not carrier.carry(header):
                self._journal.append(header)
        elif carrier is not None:
            carrier.header = self._headers[-1]
        self._journal.append(reduction)
        with self._presence.changed:
            move = self._replica.next_move()
            if self._is_decided():
                return
        if not isinstance(move, Reduce) or self._journal.issued_in not in (None, move.quorum.id):
            return  # a failure is being handled: it is issued when that is resolved
        self._presence.mark(Activity.WAITING)  # for the others to come to the same place
        self._collective(move.quorum, self._issue)

    def end_unit(self, *, is_awaited: bool) -> None:
        """What was appended since the last unit is given to the script together. `is_awaited`: it waits for it next."""
        self._journal.close(is_awaited=is_awaited)

    def complete(self) -> None:
        """Block until the script has every result so far, or the step is decided against this batch."""
        self._journal.close(is_awaited=True)
        if not self._journal.is_given:
            self._drive(lambda _: self._journal.is_given)

    def wait_for(self, reduction: Reduction) -> None:
        """Block until the script has this one's result (and those before it); more may follow in the step."""
        self._drive(lambda _: self._journal.has_given(reduction))

    def decide(self, find_objection: Callable[[], str]) -> StepResult:
        """Vote, and follow whatever happens, until the step is committed or aborted on every member.

        `find_objection` is called when the script has every result; what it returns, if anything, is why to vote no.
        """
        self.begin()
        if not self._headers:
            self._headers.append(StepHeader(self._contribution()))
            self._journal.append(self._headers[0])
        self.complete()
        with self._presence.changed:
            is_decided = self._is_decided()
        if not is_decided:
            self._objection = find_objection()
            self._is_at_vote = True
            self._drive(lambda _: False)
        decision = self._close()
        if decision.committed:
            self._presence.steps_file.count(decision.step)
        return decision

    # ---- the loop

    def _drive(self, is_reached: Callable[[Move], bool]) -> None:
        """Make moves until `is_reached`, or until the batch at hand is decided."""
        replica, waiting_since, is_waiting = self._replica, 0.0, False
        while True:
            self._presence.check()
            with self._presence.changed:
                is_decided = self._is_decided()
                given = self._given()
                has_more = given > self._journal.given
                move = replica.next_move(at_vote=self._is_at_vote)
                replica.book(move, time.monotonic())
                if not isinstance(move, Apply) and not has_more:
                    if is_decided or is_reached(move):
                        self._presence.mark(Activity.COMPUTING)
                        return
                    if replica.has_left:
                        raise GroupDrained
                if not is_waiting:  # half of a step's calls find nothing to do
                    is_waiting = True
                    self._presence.mark(Activity.WAITING)
                if isinstance(move, Wait) and not has_more:
                    waiting_since = self._wait(move, waiting_since)
                    continue
            if has_more:
                self._journal.hand_over(given)
                continue
            waiting_since = 0.0
            self._make(move)

    def _given(self) -> int:
        """Units that the script gets, under the lock.

        Whatever else has happened: the other ranks' scripts are given them, too, and may wait for this one's.
        """
        return self._replica.given_in(self._begun.batch) if self._begun is not None else 0

    def _make(self, move: Move) -> None:
        match move:
            case Build(quorum, claim):
                with reporting(self._presence, quorum.id):
                    self.recovery.settle(quorum, claim, self._journal)
            case Recover():
                self._presence.mark(Activity.RECOVERING)
                self.recovery.fetch(move)
                self._presence.mark(Activity.WAITING)
            case Apply():
                self._presence.mark(Activity.RECOVERING)
                self.recovery.apply()
                self._presence.feed(Applied())
                self._presence.mark(Activity.WAITING)
            case Reduce(quorum):
                self._presence.phases.enter(REDUCTION)
                self._collective(quorum, self._reduce)
            case Compare(quorum):
                self._collective(quorum, self._compare)
            case Vote(quorum, must_be_no):
                self._collective(quorum, lambda _: self._vote(quorum, must_be_no))

    def _collective(self, quorum: Quorum, run: Callable[[Quorum], None]) -> None:
        """What fails is told to the machine. Raises ConfigError where this group's script does other things."""
        try:
            run(quorum)
        except StepInterrupted as error:
            with reporting(self._presence, quorum.id):
                if isinstance(error, OperationsDiffer):
                    self._find_odd(quorum, str(error))
                raise

    def _find_odd(self, quorum: Quorum, next_: str) -> NoReturn:
        odd, what = self._comparison.find_odd(self._presence.group, quorum.member_ids, next_)
        text = f"the scripts of the replica groups differ after step {self._replica.step}: {what}. "
        if self._presence.group.rank in odd:
            raise ConfigError(text + _DO_ALIKE) from None
        raise PeerLost(text, odd[0]) from None

    def _wait(self, move: Wait, since: float) -> float:
        """Under the lock, which waiting gives up."""
        now = time.monotonic()
        if since == 0.0:
            since, self._said = now, ""
        elif now - since >= SAY_WAITING_AFTER_S and move.why != self._said:
            self._said = move.why
            if self._presence.group_rank == 0:  # the other ranks wait for the same
                self._presence.log.warning("waiting: %s", move.why)
        self._presence.changed.wait(WAIT_SLICE_S)
        return since

    def _issue(self, quorum: Quorum) -> None:
        self._journal.issue_pending(self._presence.group, quorum)
        # after a failure the ledger asks since when it has waited
        self._presence.mark(Activity.COMPUTING)

    def _reduce(self, quorum: Quorum) -> None:
        self._journal.issue_pending(self._presence.group, quorum)
        # while the others' gradients are on their way
        self._digest = self._digest or self._weights()
        self._journal.wait_next()
        self._presence.feed(UnitReduced(quorum.id, self._journal.given))
        with self._presence.changed:
            given = self._given()
        self._journal.hand_over(given)

    def _vote(self, quorum: Quorum, must_be_no: bool) -> None:
        is_short = (
            f"{len(quorum.members)} replica groups are fewer than min_replicas"
            if must_be_no
            else ""
        )
        ballot = self._ballot(self._objection or is_short)
        cast: list[VoteCast] = []

        def cast_vote(_: float) -> list[Effect]:
            promise, effects = self._replica.cast_ballot(ballot)
            if promise is not None:
                cast.append(promise)
            return effects

        self._presence.run(cast_vote)
        if not cast:
            return
        self._presence.phases.enter(VOTE)
        number = _number(cast[0].proposal)
        settings = self._comparison.settings()
        numbers = [
            int(cast[0].is_ok),
            -number,
            number,
            settings,
            -settings,
            *extremes(cast[0].weights),
        ]
        what = "the end of the step"
        is_ok, highest, lowest, *settings_and_weights = self._presence.group.least(what, numbers)
        is_alike = are_equal(*settings_and_weights[:2]) and are_equal(*settings_and_weights[2:])
        ended = VoteEnded(
            quorum.id, bool(is_ok), _quorum_id(lowest), _quorum_id(-highest), are_equal=is_alike
        )
        self._presence.feed(ended)

    def _compare(self, quorum: Quorum) -> None:
        """The vote has shown that something differs. This rank finds out with its like in the other groups what.

        The optimizers' settings become those of the group that has been in the job for longest.
        """
        group, members = self._presence.group, quorum.member_ids
        oldest = min(range(len(members)), key=lambda rank: members[rank].incarnation)
        overruled = self._comparison.level_settings(group, oldest)
        if overruled and self._overruled_by != members[oldest]:
            self._overruled_by = members[oldest]
            self._presence.log.warning(_OVERRULED, overruled, members[oldest].replica_id)
        if are_equal(*group.least("the weights", extremes(self._weights()))):
            self._presence.feed(Compared(quorum.id, Difference.NONE, ""))
            return
        finding = self._comparison.investigate(
            group, self._replica.step, [it.replica_id for it in members]
        )
        if finding.text:
            self._presence.log.warning("%s", finding.text)
        difference = Difference.NONE
        if finding.verdict is Verdict.ROUNDING or (
            finding.verdict is Verdict.NO_MAJORITY and self._comparison.levels
        ):
            self._comparison.level(self._presence.group)
        elif finding.verdict is Verdict.NO_MAJORITY:
            difference = Difference.NO_MAJORITY
        elif self._presence.group.rank in finding.differing:
            difference = Difference.HERE
        # by who differs
        is_told = difference is not Difference.NONE or finding.verdict is not Verdict.SOME_DIFFER
        self._presence.feed(Compared(quorum.id, difference, finding.text if is_told else ""))

    def _ballot(self, objection: str) -> Ballot:
        first, contributions, digest = (
            self._journal.units[0],
            self.contributions,
            self._journal.made_by(),
        )
        assert first.issued_in is not None
        for header in self._headers:
            digest = header.digest(digest)
        return Ballot(
            objection=objection,
            reduced_in=first.issued_in,
            contributors=len(contributions),
            samples=digest,
            weights=self._digest or self._weights(),
            shares=contributions.shares() if self._presence.group_size > 1 else b"",
            ends_iteration=self._ends_iteration(),
        )

    def _weights(self) -> int | None:
        """Digest of a part of what this rank trains; None where there is nobody to compare it with."""
        if self._presence.group.size == 1:
            return None
        digest = (
            self._comparison.digest(self._begun.batch.step) if self._begun is not None else NOTHING
        )
        return None if digest == NOTHING else digest

    # ---- decisions

    def _is_decided(self) -> bool:
        """Under the lock: the machine has moved past the batch at hand."""
        return self._begun is not None and self._begun.batch != self._replica.batch

    def _close(self) -> StepResult:
        assert self._begun is not None
        batch = self._begun.batch
        with self._presence.changed:
            replica = self._replica
            is_committed = replica.evictions == batch.evictions and replica.step == batch.step + 1
            step = replica.step
            is_evicted = replica.evictions != batch.evictions
        why = "" if is_committed else self._why_not(is_evicted)
        saves = is_committed and self.recovery.checkpoints.is_due(step)
        outcome = self._presence.agree(Outcome(is_committed, step, why, saves))
        contributions = self.contributions if outcome.committed else Contributions()
        self._journal.clear()
        self._headers, self._begun, self._objection, self._is_at_vote, self._digest = (
            [],
            None,
            "",
            False,
            None,
        )
        self._presence.phases.step_ended()
        self._replica.step_ended()
        return StepResult(
            outcome.committed,
            max(outcome.step, batch.step),
            len(contributions),
            outcome.why,
            contributions=contributions,
            saves=outcome.saves,
            is_left_out=outcome.step < 0,
        )

    def _why_not(self, is_evicted: bool) -> str:
        if is_evicted:
            return "the others have gone on without this group, which takes over their state and joins them again"
        return self._replica.objection or self._objection or "another member voted no"


_DO_ALIKE = (
    "Freeze and unfreeze layers, call backward() and manager.allreduce in all groups at the same step: let "
    "manager.current_step() decide, not a count of the script's own or this group's data"
)


_OVERRULED = (
    "this group's script would step with %s. The settings of group %s count, which has been in the job for longest. "
    "Compute such settings from manager.current_step(): a count of the script's own begins anew when a group comes back"
)


def _number(quorum_id: QuorumId) -> int:
    """Ids as integers that compare alike, for the vote."""
    return quorum_id.epoch << 32 | quorum_id.seq


def _quorum_id(number: int) -> QuorumId:
    return QuorumId(number >> 32, number & 0xFFFFFFFF)
