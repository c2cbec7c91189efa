"""Carries a step through the protocol, by making the moves that the member's machine asks for.

The moves are: settle in a quorum (build its process group), recover, reduce, vote and compare. The
state machine is in core/member/replica.py, and is called `replica` here. The Presence (presence.py)
owns it, and `presence.changed` is its lock. `Stepper._drive` is the one loop that makes the moves,
and everything here runs on the training thread.

`presence.group` is the process group that connects this rank with the same rank of the other
replica groups. But `presence.group_rank` and `presence.group_size` are about this replica group.

When a member fails, the thread of the link to the lighthouse aborts the collectives, and the
machine decides what happens next. No forward or backward pass is repeated, and no result that the
script already has changes.
"""

import dataclasses
import time
from collections.abc import Callable
from typing import Any, NoReturn

from everstep.core.member.partial import Standing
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
    Return,
    Returned,
    UnitReduced,
    Vote,
    VoteCast,
    Wait,
)
from everstep.core.messages import Activity, Effect
from everstep.core.types import MemberId, Quorum
from everstep.engine.buckets import GradientReduction
from everstep.engine.comparison import NOTHING, Comparison, Verdict, are_equal, extremes
from everstep.engine.header import Contribution, Contributions, StepHeader, merge_headers
from everstep.engine.journal import Reduction, StepJournal
from everstep.engine.presence import Presence
from everstep.engine.recovering import WAIT_SLICE_S, Recovery, reporting_failure
from everstep.engine.running_along import RunningAlong
from everstep.engine.vote import END_OF_STEP, decode_vote, encode_vote
from everstep.errors import ConfigError, GroupDrained, OperationsDiffer, PeerLost, StepInterrupted

# After a wait of this length, the log says what the script waits for.
LOG_WAIT_AFTER_S = 1.0


@dataclasses.dataclass(frozen=True)
class StepResult:
    """The result of `step()`. It is true if the step committed. All members get the same verdict.

    `step` counts the committed steps. `participants` is the number of groups that contributed
    gradients. `why` says why the step did not commit. `loss` is what a closure has returned.
    `ran_along` says that this group was still taking the state over, so its batch did not count.
    """

    committed: bool
    step: int
    participants: int
    why: str = ""
    loss: Any = None
    # The remaining fields are for Everstep itself.
    contributions: Contributions = dataclasses.field(
        default_factory=Contributions, repr=False, compare=False
    )
    # A checkpoint is due.
    saves: bool = dataclasses.field(default=False, repr=False)
    # This group has lost its place in the quorum, and no longer holds the job's state.
    is_left_out: bool = dataclasses.field(default=False, repr=False)
    # `ran_along` is public. It comes this late so that the older fields keep their positions.
    ran_along: bool = dataclasses.field(default=False, repr=False)
    # The vote has let joiners in, who wait for the beginning of the next step.
    lets_in: bool = dataclasses.field(default=False, repr=False, compare=False)
    # The number of groups in the step's first reduction, or 0 if that was a reduction of gradients.
    # If it exceeds `participants`, a group was lost after that reduction (advice.py warns of it).
    first_reduction_groups: int = dataclasses.field(default=0, repr=False, compare=False)
    # The step's partial members: the groups that have run along in it.
    listeners: tuple[MemberId, ...] = dataclasses.field(default=(), repr=False, compare=False)

    def __bool__(self) -> bool:
        return self.committed


@dataclasses.dataclass
class _Attempt:
    """What the Stepper gathers during one attempt at a step."""

    # A *header* tells all members which samples each has drawn (header.py). One is reduced with the
    # step's first reduction, and one with each backward pass.
    headers: list[StepHeader] = dataclasses.field(default_factory=list)
    # The digest of the weights that the step began with, once it is computed.
    weights: int | None = None
    # How many tensors of its own the script has begun to reduce.
    own_reductions: int = 0
    # The script has all results, and wants the step decided.
    is_at_vote: bool = False
    # Why this rank votes no, or "".
    objection: str = ""


@dataclasses.dataclass
class _HandOver:
    """The move that gives the script the results of the step's first `units` units.

    Unlike the other moves, it comes from the Stepper and not from the machine.
    """

    units: int


class Stepper:
    """`begin` begins a step, `append` reduces something in it, and `decide` ends it."""

    def __init__(
        self,
        presence: Presence,
        recovery: Recovery,
        comparison: Comparison,
        contribution: Callable[[bool], tuple[Contribution, Reduction | None]],
        ends_iteration: Callable[[], bool],
    ) -> None:
        """`contribution` returns the samples that this rank has drawn, for a header.

        Its argument is whether the header belongs to a backward pass. It may also return a
        reduction that must be made together with the header.
        `ends_iteration` returns whether the step is the last of an iteration of the script's loop.
        """
        self._presence = presence
        self._replica = presence.replica  # read under `presence.changed`
        self._timekeeper = presence.timekeeper
        self.recovery = recovery
        self._comparison = comparison
        self._contribution = contribution
        self._ends_iteration = ends_iteration
        self.along = RunningAlong(presence, recovery)
        # Whether this process can run along, and let others do so. The Engine sets this before the
        # first step. `along.is_partial` says whether it does run along right now.
        self.runs_along = False

        # These belong to the current attempt. `_begun` is None between two attempts.
        self._begun: Beginning | None = None
        self._journal = StepJournal()
        self._attempt = _Attempt()

        self.has_ever_begun = False
        # Whether the quorum had groups that have returned after a failure, when the last attempt
        # ended. All ranks of this group agree on it.
        self.has_returned_members = False
        # Whether `reduce_optional` may be used. It becomes False for good if the members' scripts
        # turn out to ask for optional reductions at different points.
        self.makes_optional = True
        # The Engine sets this while the script runs its end-of-epoch code. An attempt that
        # begins meanwhile does not write the checkpoint that is due.
        self.postpones_checkpoint = False
        # These keep warnings from being repeated: the reason that was logged last for the current
        # wait, and the group whose settings have last overruled this script's.
        self._logged_wait = ""
        self._overruled_by: MemberId | None = None

    # ---- what the Engine calls

    @property
    def is_in_step(self) -> bool:
        """Whether an attempt has begun, even if nothing has been reduced in it yet."""
        return self._begun is not None

    @property
    def is_open(self) -> bool:
        """Whether a reduction that needs a vote has been added since the last vote."""
        return self._begun is not None and bool(self._attempt.headers)

    @property
    def is_left_out(self) -> bool:
        """Whether this group has lost its state since its last step, and has not begun another."""
        with self._presence.changed:
            return self.has_ever_begun and self._begun is None and self._replica.lineage is None

    @property
    def contributions(self) -> Contributions:
        """What all members contributed to the backward passes whose results the script has."""
        return merge_headers(self._attempt.headers)

    def current_beginning(self) -> Beginning:
        """Return the current attempt and its members, or else the one that would begin now."""
        with self._presence.changed:
            return self._begun or self._replica.beginning()

    def begin(self) -> bool:
        """Settle in the quorum, and begin an attempt. Return False if one has begun already.

        This joins, builds a process group and recovers as needed, and is cheap otherwise.

        A follower does not wait to settle if its leader has begun the attempt already
        (`replica.has_leader_begun`). The leader's script may be waiting for the follower's, in a
        collective of the script's own. If a failure came and the follower waited here for the new
        quorum, neither would go on.
        """
        if self._begun is not None:
            return False
        replica = self._replica
        if self._presence.group_size > 1 and not replica.lighthouse:
            # Such a group leaves at any moment, not with a vote. A sibling that has not heard of it
            # yet may be saving, and would wait for this rank if `state_dict()` is a collective.
            self._save_if_due()
        with self._presence.changed:
            if self._presence.is_leave_requested or (
                replica.has_left and not replica.has_leader_begun
            ):
                raise GroupDrained
        if not self.has_ever_begun:
            self._prepare_to_join()
        self._save_if_due()
        # The machine asks for Reduce only once this rank is settled.
        self._drive(lambda move: isinstance(move, Reduce) or replica.has_leader_begun)
        self._begun = self._presence.begin_attempt()
        self.along.step_begun(self._begun)
        return True

    def _save_if_due(self) -> None:
        if not self.postpones_checkpoint:
            self.recovery.save_if_due()

    def _prepare_to_join(self) -> None:
        """Fetch a running job's weights if needed, while the others train on. Then ask to join."""
        first_weights = self.recovery.catch_up.first_weights
        first_weights.stop_watching()
        if self.runs_along:
            first_weights.before_joining()
        self.has_ever_begun = True
        newest = self.recovery.checkpoints.newest()
        self._presence.feed(ReadyToJoin(newest, self.runs_along, self._presence.recovery_address))

    def settle(self) -> None:
        """Settle again if a failure has come since the current attempt was begun.

        `manager.evaluate` calls this, since other members may be blocked in that attempt until this
        member builds the new process group.

        Between two attempts nobody is blocked, and this does nothing. It must not begin an attempt,
        which may save or lend the state: the script may have swapped in other weights to evaluate.
        """
        if self._begun is not None:
            self._drive(lambda move: isinstance(move, Reduce))

    def append(self, reduction: Reduction, *, is_scripts_own: bool = False) -> None:
        """Add a reduction to the step. Issue it at once, unless a failure is being handled."""
        self.begin()
        if is_scripts_own:
            self._attempt.own_reductions += 1
        headers = self._attempt.headers
        # A bucket of gradients may carry the header along, which saves a collective. If `carry`
        # refuses, or there is no bucket, the header becomes a reduction of its own.
        carrier = reduction if isinstance(reduction, GradientReduction) else None
        begins_backward = carrier is not None and self._journal.is_between_units
        if not headers or begins_backward:
            header = self._add_header(is_of_backward=begins_backward)
            if carrier is None or not carrier.carry(header):
                self._journal.append(header)
        elif carrier is not None:
            # A later bucket of the pass does not send the header, but scales its result by it.
            carrier.header = headers[-1]
        self._journal.append(reduction)
        with self._presence.changed:
            move = self._replica.next_move()
            if self._is_decided():
                return
        # While a failure is being handled, nothing is issued. `_drive` does that afterwards.
        if not isinstance(move, Reduce):
            return
        # If the earlier reductions were issued in an older quorum, leave the issuing to `_drive`.
        if self._journal.issued_in not in (None, move.quorum.id):
            return
        # Issuing blocks until the other members have reached the same reduction.
        self._timekeeper.mark(Activity.WAITING)
        self._run_collectives(move.quorum, self._issue)

    def reduce_optional(self, reduction: Reduction) -> None:
        """Make a reduction that the step can do without, and block until it has ended.

        The reduction needs no header and no vote. If another member issues a different operation
        at this point, all members skip the optional reduction.
        """
        self.begin()
        self._journal.close(is_awaited=False)
        self._journal.append_optional(reduction)
        self._drive(lambda _: self._journal.is_given)

    def end_unit(self, *, is_awaited: bool) -> None:
        """End the current unit. The script gets the results of all its reductions together.

        `is_awaited` is True if the script waits for those results before it reduces anything else.
        """
        self._journal.close(is_awaited=is_awaited)

    def complete(self) -> None:
        """Block until the script has every result so far, or this attempt has been decided."""
        self._journal.close(is_awaited=True)
        if not self._journal.is_given:
            self._drive(lambda _: self._journal.is_given)

    def wait_for(self, reduction: Reduction) -> None:
        """Block until the script has this result and all earlier ones. The step stays open."""
        self._drive(lambda _: self._journal.has_given(reduction))

    def decide(self, find_objection: Callable[[], str]) -> StepResult:
        """Vote, and handle any failures, until the step commits or aborts on every member.

        `find_objection` is called once the script has every result. It returns why this rank must
        vote no, or "".
        """
        self.begin()
        attempt = self._attempt
        if not attempt.headers:
            # A step in which nothing was reduced still needs a header, which says who took part.
            self._journal.append(self._add_header(is_of_backward=False))
        self.complete()
        with self._presence.changed:
            is_decided = self._is_decided()
        if not is_decided:
            attempt.objection = find_objection()
            attempt.is_at_vote = True
            # No move ends this call, so it returns only when the attempt is decided.
            self._drive(lambda _: False)
        decision = self._end_attempt()
        if decision.committed:
            self._presence.steps_file.count(decision.step)
        return decision

    def _add_header(self, *, is_of_backward: bool) -> StepHeader:
        """Return a new step header. The caller must add it to the current unit."""
        # A partial member contributes no samples. It still calls `_contribution`, since that call
        # also tells the sampler that the batches drawn so far are being reduced.
        contribution, extra_reduction = self._contribution(is_of_backward)
        if self.along.is_partial:
            contribution = Contribution(weight=0)
        if extra_reduction is not None:
            self._journal.append(extra_reduction)
        header = StepHeader(contribution, is_of_backward=is_of_backward)
        self._attempt.headers.append(header)
        return header

    # ---- the loop

    def _drive(self, is_reached: Callable[[Move], bool]) -> None:
        """Make moves until `is_reached` accepts the next one, or the attempt is decided."""
        presence = self._presence
        # The thread is marked as WAITING only once there is a move to make. That saves time, since
        # half of the calls in a step find nothing to do.
        has_marked_waiting = False
        waiting_since: float | None = None
        while True:
            presence.check()
            with presence.changed:
                move = self._next_move(is_reached)
                if move is None:
                    self._timekeeper.mark(Activity.COMPUTING)
                    return
                if not has_marked_waiting:
                    has_marked_waiting = True
                    self._timekeeper.mark(Activity.WAITING)
                if isinstance(move, Wait):
                    waiting_since = self._wait(move, waiting_since)
                    continue
            if isinstance(move, _HandOver):
                self._journal.hand_over(move.units)
            else:
                waiting_since = None
                self._make_move(move)

    def _next_move(self, is_reached: Callable[[Move], bool]) -> Move | _HandOver | None:
        """Return what to do next, or None if the script may go on. Call this under the lock."""
        move = self._replica.next_move(at_vote=self._attempt.is_at_vote)
        self._timekeeper.book(move)
        # _HandOver and Apply come before the checks below, which may end the loop. All ranks of the
        # group must make these two moves, even if the attempt is decided or the group has left.
        units_due = self._units_to_hand_over()
        if units_due > self._journal.given:
            return _HandOver(units_due)
        if isinstance(move, Apply):
            return move
        if self._is_decided() or is_reached(move):
            return None
        if self._replica.has_left:
            raise GroupDrained
        return move

    def _units_to_hand_over(self) -> int:
        """Return how many units of this attempt are final. Call this under the lock.

        The script must get these units even if the group has been evicted since. The scripts on the
        group's other ranks may have them already, and may be waiting for this rank's script.
        """
        return self._replica.given_in(self._begun.attempt_id) if self._begun is not None else 0

    def _make_move(self, move: Move) -> None:
        """Make one of the machine's moves, without the lock."""
        match move:
            case Build(quorum, claim):
                with reporting_failure(self._presence, quorum.id):
                    self.recovery.settle(quorum, claim, self._journal)
            case Recover():
                self._timekeeper.mark(Activity.RECOVERING)
                self.recovery.fetch(move)
                self._timekeeper.mark(Activity.WAITING)
            case Apply():
                self._timekeeper.mark(Activity.RECOVERING)
                self.recovery.apply()
                self._presence.feed(Applied())
                self._timekeeper.mark(Activity.WAITING)
            case Return():
                # This group has stepped aside. Now its script begins a step, so it may join again.
                self._presence.feed(Returned())
            case Reduce(quorum):
                self._timekeeper.wait_for_reduction()
                self._run_collectives(quorum, self._reduce)
            case Compare(quorum):
                self._run_collectives(quorum, self._compare)
            case Vote(quorum, must_be_no):
                self._run_collectives(quorum, lambda _: self._vote(quorum, must_be_no))

    def _run_collectives(self, quorum: Quorum, run: Callable[[Quorum], None]) -> None:
        """Call `run`, and report a failure of its collectives to the machine instead of raising.

        Raises ConfigError if this group's script has issued other operations than the others'.
        """
        try:
            run(quorum)
        except StepInterrupted as error:
            with reporting_failure(self._presence, quorum.id):
                if isinstance(error, OperationsDiffer):
                    # Only a group of one rank may turn optional reductions off here. The ranks of a
                    # larger group could learn of the mismatch at different times.
                    if self._presence.group_size == 1:
                        self._give_up_optional(quorum)
                    self._blame(quorum, str(error))
                # `reporting_failure` catches this, or a StepInterrupted from the two calls above,
                # and passes it to the machine.
                raise

    def _give_up_optional(self, quorum: Quorum) -> None:
        """Turn optional reductions off, if one of the operations that differ is optional.

        Suppose that one group makes an extra forward pass. It issues the optional broadcast of the
        buffers, while the others issue their gradients. All members then turn optional reductions
        off, and raise StepInterrupted. That forces a new process group, which is the only way out
        of an operation that some members have begun already.

        If the quorum has partial members, optional reductions are turned off only if that helps
        those members to join. Both of these must hold:

        - Each partial member has been in a mismatch before. A first mismatch does not count, since
          it may come from a warm-up pass.
        - All scripts have made the same number of reductions of their own. Otherwise they differ in
          more than their forward passes.

        If nothing is turned off, this returns.
        """
        # This member's operation is *needed* unless it is an optional reduction.
        is_needed = not self._journal.awaits_optional
        # A whole member says True, so that the answer depends on the partial members alone.
        has_differed_before = self.along.has_differed if self.along.is_partial else True
        flags = [int(is_needed), int(has_differed_before)]
        # `extremes(n)` is (n, -n), so that a minimum finds both the lowest and the highest n.
        numbers = [*flags, *extremes(self._attempt.own_reductions)]
        # `least` returns each number's minimum over all members. A flag stays 1 only if all set it.
        minima = self._presence.group.least("which operations are needed", numbers)
        are_all_needed, have_all_differed_before, *own_reduction_extremes = minima
        if are_all_needed:
            return
        helps_partial_members = have_all_differed_before and are_equal(*own_reduction_extremes)
        if self.along.has_partial_members(quorum) and not helps_partial_members:
            return
        self.makes_optional = False
        self._journal.withdraw_optional()
        if self._presence.group.rank == 0:
            self._presence.log.warning(_OTHER_FORWARD_PASSES)
        raise StepInterrupted("the groups' scripts make different numbers of forward passes")

    def _blame(self, quorum: Quorum, operation: str) -> NoReturn:
        """Find out whose script is the odd one, after the members have issued different operations.

        Raises ConfigError in the group with the odd script, and PeerLost in the others.
        """
        if self.along.has_partial_members(quorum):
            # This always raises StepInterrupted. A partial member that differs steps aside.
            self.along.blame(operation)
        group = self._presence.group
        odd_ranks, what = self._comparison.find_odd_scripts(group, quorum.member_ids, operation)
        text = f"the scripts of the replica groups differ after step {self._replica.step}: {what}. "
        if group.rank in odd_ranks:
            raise ConfigError(text + _HOW_TO_KEEP_SCRIPTS_ALIKE) from None
        raise PeerLost(text, odd_ranks[0]) from None

    def _wait(self, move: Wait, since: float | None) -> float:
        """Wait a little for the machine to change. Return the time at which the whole wait began.

        Call this under the lock, which it releases while it waits. `since` is None the first time.
        """
        now = time.monotonic()
        if since is None:
            since = now
            self._logged_wait = ""
        elif now - since >= LOG_WAIT_AFTER_S and move.why != self._logged_wait:
            self._logged_wait = move.why
            # The group's other ranks wait for the same thing, so only the leader logs it.
            if self._presence.group_rank == 0:
                self._presence.log.warning("waiting: %s", move.why)
        self._presence.changed.wait(WAIT_SLICE_S)
        return since

    def _issue(self, quorum: Quorum) -> None:
        self._issue_among_whole_members(quorum)
        # If issuing raises, the thread stays marked as WAITING on purpose. The time accounting uses
        # that mark to compute how long the failure went undetected.
        self._timekeeper.mark(Activity.COMPUTING)

    def _issue_among_whole_members(self, quorum: Quorum) -> None:
        group, whole_quorum = self.along.without_partial_members(quorum)
        self._journal.issue_pending(group, whole_quorum)

    def _reduce(self, quorum: Quorum) -> None:
        """Wait for the step's next unit, and report it to the machine.

        The script gets the results once the machine has counted the unit as complete.
        """
        self._issue_among_whole_members(quorum)
        if self._attempt.headers:
            # The digest is computed now, while the other members' gradients are on their way.
            self._attempt.weights = self._attempt.weights or self._weights_digest()
        self._journal.wait_next()
        # `given` counts the units before the one just reduced, and units are numbered from 0.
        self._presence.feed(UnitReduced(quorum.id, unit=self._journal.given))
        with self._presence.changed:
            units_due = self._units_to_hand_over()
        self._journal.hand_over(units_due)

    def _vote(self, quorum: Quorum, must_be_no: bool) -> None:
        """Hand in this rank's ballot. If that completes this group's vote, start its allreduce."""
        objection = self._attempt.objection
        if must_be_no and not objection:
            _, whole = self.along.without_partial_members(quorum)
            objection = f"{len(whole.members)} replica groups are fewer than min_replicas"
        vote = self._cast_ballot(self._ballot(objection, self.along.before_vote(quorum)))
        if vote is None:
            return
        self._timekeeper.wait_for_vote()
        numbers = encode_vote(vote, self._comparison.settings())
        group = self._presence.group
        # `standing` says how far a group has copied the state. It is sent only if the quorum has
        # partial members.
        if vote.standing is None:
            ended = decode_vote(quorum.id, group.least(END_OF_STEP, numbers))
        else:
            minimum, standings = group.least_and_each(END_OF_STEP, numbers, vote.standing)
            ended = decode_vote(quorum.id, minimum, standings)
        self._presence.feed(ended)

    def _cast_ballot(self, ballot: Ballot) -> VoteCast | None:
        """Give the machine the ballot. Return the group's vote if this rank must issue it now."""
        vote: VoteCast | None = None

        def cast_ballot(_now: float) -> list[Effect]:
            nonlocal vote
            vote, effects = self._replica.cast_ballot(ballot)
            return effects

        self._presence.run(cast_ballot)
        return vote

    def _compare(self, quorum: Quorum) -> None:
        """Find out which settings or weights differ, after a vote with unequal digests."""
        group, whole = self.along.without_partial_members(quorum)
        members = whole.member_ids
        self._take_over_settings(quorum)
        # Perhaps only the settings differed. So compare the weights' digests once more, alone.
        if are_equal(*group.least("the weights", extremes(self._weights_digest()))):
            self._presence.feed(Compared(quorum.id, Difference.NONE, ""))
            return
        names = [member.replica_id for member in members]
        finding = self._comparison.investigate(group, self._replica.step, names)
        if finding.text:
            self._presence.log.warning("%s", finding.text)
        has_no_majority = finding.verdict is Verdict.NO_MAJORITY
        # With `on_difference="level"`, weights without a majority are made equal (*levelled*).
        levels_without_majority = self._comparison.levels_without_majority
        difference = Difference.NONE
        if finding.verdict is Verdict.ROUNDING or (has_no_majority and levels_without_majority):
            # All members take over the weights of the first one.
            self._comparison.level(group)
        elif has_no_majority:
            difference = Difference.NO_MAJORITY
        elif group.rank in finding.differing and not self.along.is_partial:
            difference = Difference.HERE
        # If some groups differ from a majority, only those groups tell the lighthouse of it. The
        # majority passes no text, and so its machines send nothing.
        is_in_majority = finding.verdict is Verdict.SOME_DIFFER and difference is Difference.NONE
        self._presence.feed(Compared(quorum.id, difference, "" if is_in_majority else finding.text))
        if difference is Difference.NO_MAJORITY:
            # All groups must end now. If one left before a slower member had the verdict, that
            # member would see an ordinary departure, and train on. So this collective is a barrier.
            group.least("that all stop", [0])

    def _take_over_settings(self, quorum: Quorum) -> None:
        """Take over the optimizers' settings of the group that has been in the job for longest."""
        group, whole = self.along.without_partial_members(quorum)
        members = whole.member_ids
        oldest = min(range(len(members)), key=lambda rank: members[rank].incarnation)
        overruled = self._comparison.level_settings(group, oldest)
        if overruled and self._overruled_by != members[oldest]:
            self._overruled_by = members[oldest]
            self._presence.log.warning(_OVERRULED, overruled, members[oldest].replica_id)

    def _ballot(self, objection: str, standing: Standing) -> Ballot:
        """Return this rank's vote, with a record of how the rank has computed the step."""
        first_unit = self._journal.needed_units[0]
        contributions = self.contributions
        assert first_unit.issued_in is not None
        # The digest covers the quorum in which each unit was reduced, and who contributed what.
        digest = self._journal.made_by()
        for header in self._attempt.headers:
            digest = header.digest(digest)
        return Ballot(
            objection=objection,
            reduced_in=first_unit.issued_in,
            contributors=len(contributions),
            samples=digest,
            weights=self._attempt.weights or self._weights_digest(),
            shares=contributions.shares() if self._presence.group_size > 1 else b"",
            ends_iteration=self._ends_iteration(),
            standing=standing,
            is_asked=self.recovery.lender.is_state_requested,
        )

    def _weights_digest(self) -> int | None:
        """Return the digest of the part of the weights that this step compares, or None."""
        if self._presence.group.size == 1 or self._begun is None or self.along.is_partial:
            return None
        digest = self._comparison.digest(self._begun.attempt_id.step)
        return None if digest == NOTHING else digest

    # ---- decisions

    def _is_decided(self) -> bool:
        """Return whether the machine has moved past this attempt. Call this under the lock."""
        return self._begun is not None and self._begun.attempt_id != self._replica.attempt_id

    def _end_attempt(self) -> StepResult:
        """End the decided attempt, and return the result that all ranks of this group return."""
        assert self._begun is not None
        begun = self._begun
        attempt_id = begun.attempt_id
        with self._presence.changed:
            replica = self._replica
            step = replica.step
            is_evicted = replica.evictions != attempt_id.evictions
            # The joiners wait only until this member has settled in the quorum that includes them.
            lets_in = replica.lets_in and not replica.is_settled
            is_state_requested = replica.is_state_requested
            members = () if replica.quorum is None else replica.quorum.members
        is_committed = not is_evicted and step == attempt_id.step + 1
        why = "" if is_committed else self._abort_reason(is_evicted)
        saves = is_committed and self.recovery.checkpoints.is_due(step)
        own_outcome = Outcome(
            committed=is_committed,
            step=step,
            why=why,
            saves=saves,
            lets_in=lets_in,
            is_asked=is_state_requested,
            has_returned_members=any(member.has_returned for member in members),
        )
        outcome = self._presence.agree_on_outcome(own_outcome)
        self.has_returned_members = outcome.has_returned_members
        self.along.step_ended(outcome)
        if outcome.committed:
            self.recovery.steps_committed += 1
        contributions = self.contributions if outcome.committed else Contributions()
        first_header = self._attempt.headers[0]
        first_groups = 0 if first_header.is_of_backward else len(first_header.contributions)
        self._journal.clear()
        self._begun = None
        self._attempt = _Attempt()
        self._timekeeper.step_ended()
        return StepResult(
            committed=outcome.committed,
            # `outcome.step` is -1 if this group has lost its state.
            step=max(outcome.step, attempt_id.step),
            participants=len(contributions),
            why=outcome.why,
            contributions=contributions,
            saves=outcome.saves,
            is_left_out=outcome.has_lost_state,
            first_reduction_groups=first_groups,
            ran_along=begun.is_partial,
            lets_in=outcome.lets_in,
            listeners=begun.partial_members,
        )

    def _abort_reason(self, is_evicted: bool) -> str:
        """Return a message that says why the step has not committed."""
        if is_evicted:
            return (
                "the others have gone on without this group, which takes over their state and "
                "joins them again"
            )
        return self._replica.objection or self._attempt.objection or "another member voted no"


_HOW_TO_KEEP_SCRIPTS_ALIKE = (
    "All groups must freeze and unfreeze layers, and call backward() and manager.allreduce, at the "
    "same steps: let manager.current_step() decide when, not the script's own counter or this "
    "group's data. If only one group makes a forward pass, run it under torch.no_grad()"
)


_OTHER_FORWARD_PASSES = (
    "the replica groups make different numbers of forward passes with gradients, so these passes "
    "can no longer broadcast the module's buffers. From now on a forward pass uses the buffers "
    "that the first group had at the last step. To avoid that, run any pass that only one group "
    "makes under torch.no_grad()"
)


_OVERRULED = (
    "this group's script would step with %s. The settings of group %s are used instead, since it "
    "has been in the job longest. Compute such settings from manager.current_step(): the script's "
    "own counter starts over when a group restarts"
)
