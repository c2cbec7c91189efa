"""What every training thread of the virtual world does: its collectives, and live state, served and taken over."""

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from everstep.core.loop.machine import VoteTerms
from everstep.core.member.learners import CatchUpStage, DropOutReason
from everstep.core.member.moves import Ballot, Recover, VoteCast
from everstep.core.member.replica_events import (
    BarrierEnded,
    CollectiveFailed,
    Compared,
    Difference,
    DropOut,
    ReplicaEvent,
    StateRecovered,
    TransfersEnded,
    UnitReduced,
    VoteEnded,
)
from everstep.core.messages import Activity
from everstep.core.recovery import Claim
from everstep.core.types import NO_ROUND, Lineage, MemberId, Quorum, QuorumId
from tests.simulator.catching_up import CatchUp, CatchUpFault
from tests.simulator.checkers import TORN, Arrived, Batch, Memory, Offer, Unit, Violation, Weights
from tests.simulator.loops.epoch_loop import EpochLoop
from tests.simulator.network import RUBBISH, NoAnswer, Outcome
from tests.simulator.party import Party

if TYPE_CHECKING:
    from tests.simulator.world import World

COLLECTIVE_TIMEOUT_S = 30.0  # where no notice ends them: longer than anybody computes
# What is left of averaged gradients once the script has them: it may write to their very buffer.
CLIPPED = ("clipped", 0)


def _batches(quorum: Quorum, values: Sequence[object]) -> tuple[Batch, ...]:
    if RUBBISH in values:
        return (RUBBISH,)
    parts = [v for v in values if isinstance(v, tuple)]
    if len({part[:3] for part in parts}) > 1:
        raise Violation(
            f"I2 quorum {quorum.id} reduces different things: {[part[:3] for part in parts]}"
        )
    return tuple(part[3] for part in parts if part[3] is not None)


class Trainer(Party):
    """A party, as far as the other members of its quorum see it."""

    def __init__(self, world: World, name: str, replica_id: str, initial: Weights) -> None:
        super().__init__(world, name, replica_id, initial)
        self._settling: QuorumId | None = None  # past its own barrier; what comes of it is next
        self._last_barrier: QuorumId | None = None
        self.offer: Offer | None = None  # while others may believe what they read here
        self.arrived: Arrived | None = None  # of its newest fetch
        self.is_torn = False  # what it trains is neither its old state nor a new one
        self._changes = 0  # of what it trains
        self._computed_for: object = None  # the attempt of its newest forward pass
        self._fetch: object = None  # the newest that is complete
        self.fetched_in: set[QuorumId] = set()  # all of its part of the state
        self._differs = False  # its weights from the others', as its last vote showed
        self._results: list[Unit] = []  # of the batch, as they completed here
        self._seen: list[Unit] = []  # those that the script was given
        self._reducing_in: QuorumId | None = None
        self._issued = 0  # up to which unit, in that quorum
        self._complete_here: dict[int, tuple[Batch, ...]] = {}  # in that quorum, by unit
        # The results that have arrived in this member's own buffers, confirmed or not, by unit.
        self._in_buffers: dict[int, Unit] = {}
        self._lost: tuple[NoAnswer | None] | None = None  # how a reduction of that quorum failed
        self._optimizer_index = 0  # the optimizer whose step it makes
        self._round = NO_ROUND  # the last failure, when it built a group last
        self._catch_up: CatchUp | None = None  # from an entry until it is whole, or enters again
        self._is_entry = False  # its newest fetch is that of a learner
        self._entered_after = 0  # so many evictions

    def say(self, event: ReplicaEvent) -> None:
        """From the training thread, in the middle of what it does."""
        self._perform(self.replica.receive(event, self._world.now))

    def _mark(self, activity: Activity) -> None:
        self.replica.stopwatch.mark(activity, self._world.now)

    def _abort_collectives(self, up_to: QuorumId) -> None:
        self._world.leave_quorums(self, up_to)
        if self._busy is not None and self._busy[0] != "compute":
            self._busy = None

    def wait_for(self, what: tuple[str, ...], delay: float, then: Callable[[], None]) -> None:
        self._busy = what

        def woken() -> None:
            if not self.is_alive or self._busy is not what:
                return
            if self._world.now < self.frozen_until:
                self._world.at(self.frozen_until, woken)
                return
            self._busy = None
            then()
            self._advance()

        self._world.after(delay, woken)

    def _issue(
        self, quorum: Quorum, kind: str, value: object, then: Callable[[Sequence[object]], None]
    ) -> None:
        token = (kind, str(quorum.id))
        self._busy = token
        # A joiner counts as recovering until it has passed the transfer barrier.
        if kind != "transfer_barrier" or self.offer is not None:
            self._mark(Activity.WAITING)

        def done(values: Outcome) -> None:
            if self._busy is token:
                if kind == "transfer_barrier" and isinstance(values, Sequence):
                    self.say(TransfersEnded(quorum.id))
                self._busy = None
                if values is None or isinstance(values, NoAnswer):
                    self._report_failure(quorum, kind, values)
                else:
                    then(values)
            elif values is not None and not isinstance(values, NoAnswer):
                # it raced with a freeze, or an error of another path: the machine must ignore it
                then(values)

        self._collect(quorum, kind, value, done)

    def _collect(
        self,
        quorum: Quorum,
        kind: str,
        value: object,
        done: Callable[[Outcome], None],
        on_gradients: Callable[[Sequence[object]], None] | None = None,
    ) -> None:
        """Issue a collective. Its thread sees the end once it runs.

        A reduction of gradients has `on_gradients`, which gets the result before it is confirmed.
        """
        has_ended = False

        def ended(values: Outcome) -> None:
            nonlocal has_ended
            has_ended = True
            if self.is_alive and self._world.now < self.frozen_until:
                self._world.at(self.frozen_until, lambda: ended(values))
            elif self.is_alive:
                done(values)

        def time_out() -> None:
            if not has_ended:
                done(None)

        if self._world.climate.has_default_limits:
            # The barrier after a transfer has no timeout.
            if kind != "transfer_barrier" or not self.replica.config.proactive_recovery:
                transfer_s = (
                    2 * self._world.delays.transfer[1] if kind == "transfer_barrier" else 0.0
                )
                self._world.after(self.replica.config.collective_timeout_s + transfer_s, time_out)
        elif not self.replica.config.proactive_recovery:
            self._world.after(COLLECTIVE_TIMEOUT_S, time_out)
        self._world.joined(self, quorum)
        collectives = self._world.collectives_of(self.rank)
        among = ((quorum.id, quorum.store), quorum.member_ids)
        member = self.replica.member
        is_kernel = self._world.has_gpus and kind.startswith(("reduce", "results"))

        def ended_here(values: Outcome) -> None:
            if isinstance(values, Sequence) and on_gradients is not None:
                on_gradients(values)
            needs_confirmation = is_kernel or on_gradients is not None
            if isinstance(values, Sequence) and needs_confirmation and self._confirms(kind):
                collectives.confirm(
                    among,
                    member,
                    position,
                    lambda outcome: ended(values if isinstance(outcome, Sequence) else outcome),
                )
            else:
                ended(values)

        position = collectives.issue(among, member, kind, value, ended_here, is_kernel=is_kernel)
        if collectives.mixed:
            raise Violation(collectives.mixed)

    def _confirms(self, kind: str) -> bool:
        """T5: gradients, and any kernel's result, count once every member has said that it holds them."""
        return True

    def _report_failure(self, quorum: Quorum, kind: str, outcome: NoAnswer | None) -> None:
        if outcome is None:
            self._report(CollectiveFailed(quorum.id, None, kind, is_of_build=kind == "barrier"))
        else:
            rank = quorum.rank_of(outcome.peer)
            self._report(
                CollectiveFailed(quorum.id, rank, f"no answer: {kind}", is_unreachable=True)
            )

    def _is_let_go(self) -> bool:
        """The others continue without it. They close what it waits in, unless they cannot reach it.

        Most collectives have a deadline of their own for that. A transfer, and the barrier after
        it, have none.
        """
        assert self._busy is not None
        return self.replica.departure.has_left and self._busy[0] not in (
            "transfer_barrier",
            "transfer",
        )

    def _build(self, quorum: Quorum, claim: Claim) -> None:
        self._stop_relaying()
        # no notice may have ended what others wait for in the groups before
        if self.replica.round != self._round:
            self._round = self.replica.round
            self._world.leave_quorums(self, QuorumId(quorum.id.epoch, quorum.id.seq - 1))
        if len(quorum.members) > 1 and self.replica_id in self._world.cannot_build:
            # The others wait for this member until the Notice, as they do in NCCL.
            self._report_failure(quorum, "barrier", None)
            return
        claim = msgspec.structs.replace(claim, can_relay=self._world.has_relays)

        def built(values: Sequence[object]) -> None:
            # One thread builds the groups in turn, so no barrier ends there after a later one.
            if self._last_barrier is None or self._last_barrier <= quorum.id:
                self._last_barrier = quorum.id
                self._built(quorum, values)

        self._issue(quorum, "barrier", claim, built)

    def _built(self, quorum: Quorum, values: Sequence[object]) -> None:
        """Past its own barrier. Who was given fewer results of the step than another receives the missing ones."""
        claims = tuple(v for v in values if isinstance(v, Claim))
        units = [claim.units for claim in claims]
        is_late = self._busy is not None or self.replica.quorum != quorum or self.replica.is_frozen
        if is_late or min(units) == max(units):
            self._settle(quorum, claims)
            return

        own = units[quorum.member_ids.index(self.replica.member)]

        def result_of(unit: int, values: Sequence[object]) -> Unit:
            if not self._is_copied(unit):
                if unit not in self._in_buffers:
                    raise Violation(f"F1 {self.name} lacks gradients that another script has")
                return self._in_buffers[unit]
            if RUBBISH in values:
                return Unit(quorum.id, (RUBBISH,))
            return next(v[unit] for v in values if isinstance(v, tuple) and len(v) > unit)

        def received(values: Sequence[object]) -> None:
            if (
                self.replica.quorum == quorum
                and not self.replica.is_frozen
                and not self.replica.is_settled
            ):
                missing = [result_of(unit, values) for unit in range(own, max(units))]
                # whatever still completes there is too late
                self._results, self._reducing_in = [*self._results[:own], *missing], None
            self._settle(quorum, claims)

        if any(map(self._is_copied, range(min(units), max(units)))):
            self._issue(quorum, "results", tuple(map(self._as_it_is_now, range(own))), received)
        else:
            received(())

    def _is_of_gradients(self, unit: int) -> bool:
        """Without `has_gradients`, all units are reductions of the script's own."""
        world = self._world
        return world.has_gradients and world.script.is_of_gradients(self.replica.step, unit)

    def _is_copied(self, unit: int) -> bool:
        """T1: whether a member that lacks this result gets it from another."""
        return not self._is_of_gradients(unit)

    def _as_it_is_now(self, unit: int) -> Unit:
        result = self._results[unit]
        return Unit(result.quorum_id, (CLIPPED,)) if self._is_of_gradients(unit) else result

    def _settle(self, quorum: Quorum, claims: tuple[Claim, ...]) -> None:
        self._settling = quorum.id
        self._report(BarrierEnded(quorum.id, claims))

    # ---- the units of a step

    def _reduce_next(self, quorum: Quorum, batch: Batch, computed: int) -> None:
        """Issue the units that are computed, and report the next one when it is there."""
        unit = self.replica.units
        if self._reducing_in != quorum.id:
            self._reducing_in, self._issued, self._lost = quorum.id, unit, None
            self._complete_here.clear()
        if unit in self._complete_here:
            self._complete(quorum, unit)
        elif self._lost is not None:
            self._report_failure(quorum, "reduce", self._lost[0])
        else:
            self._busy = ("reduce", str(quorum.id))
            self._mark(Activity.WAITING)
            for each in range(self._issued, computed):
                self._issue_unit(quorum, each, batch)
            self._issued = max(self._issued, computed)

    def _issue_unit(self, quorum: Quorum, unit: int, batch: Batch) -> None:
        def done(values: Outcome) -> None:
            if self._reducing_in != quorum.id or unit < self.replica.units:
                return
            if values is None or isinstance(values, NoAnswer):
                self._lost = self._lost or (values,)
            else:
                self._complete_here[unit] = _batches(quorum, values)
            if self._busy is not None and self._busy[0] == "reduce":
                self._busy = None
                self._advance()
            elif self._busy is None and unit == self.replica.units and unit in self._complete_here:
                self._complete(quorum, unit)  # it raced with a freeze: the machine must ignore it

        def note_in_buffer(values: Sequence[object]) -> None:
            if self._reducing_in == quorum.id and unit >= self.replica.units:
                self._in_buffers[unit] = Unit(quorum.id, _batches(quorum, values))

        # The reduction overwrites what an earlier one has left in the buffer.
        self._in_buffers.pop(unit, None)
        brought = None if self._is_catching_up else batch
        value = (self.replica.lineage, self.replica.attempt, unit, brought)
        on_gradients = note_in_buffer if self._is_of_gradients(unit) else None
        self._collect(quorum, f"reduce {unit}", value, done, on_gradients)

    def _complete(self, quorum: Quorum, unit: int) -> None:
        self._results = [*self._results[:unit], Unit(quorum.id, self._complete_here.pop(unit))]
        self._report(UnitReduced(quorum.id, unit))

    def _hand_over(self, count: int) -> None:
        """Give the script the first results, which are final; it keeps what it has seen."""
        for unit in range(count):
            if unit >= len(self._results):
                raise Violation(
                    f"F1 {self.name} has to hand over unit {unit}, which it does not hold"
                )
            if RUBBISH in self._results[unit].batches:
                raise Violation(f"F4 {self.name} is given what an aborted kernel has left")
            if CLIPPED in self._results[unit].batches:
                raise Violation(
                    f"F5 {self.name} is given gradients that another script has changed"
                )
            if unit == len(self._seen):
                self._seen.append(self._results[unit])
            elif self._seen[unit] != self._results[unit]:
                raise Violation(
                    f"F1 {self.name} was given {self._seen[unit]}, and now {self._results[unit]}"
                )

    def _forget_units(self) -> None:
        """The batch is decided."""
        self._results, self._seen, self._reducing_in = [], [], None
        self._in_buffers.clear()

    def _advance_optimizer(self, *, is_evicted: bool) -> None:
        """The next step's optimizer. Who was evicted skips what is left of its iteration."""
        self._optimizer_index = (
            0 if is_evicted else (self._optimizer_index + 1) % self._world.script.optimizers
        )
        if self._world.script.has_epochs:
            self._loop.finish_step(
                self.replica.step,
                is_boundary=self._optimizer_index + 1 == self._world.script.optimizers,
            )

    @functools.cached_property
    def _loop(self) -> EpochLoop:
        return EpochLoop(self._world.script)

    def _ballot(self, objection: str) -> Ballot:
        first, samples = self._seen[0], repr(self._seen).encode()
        stage = CatchUpStage.FULL
        if self._catch_up is not None and self.replica.is_learner:
            stage = self._catch_up.stage()
            if self._world.catch_up_fault is CatchUpFault.SCRIPT_OBJECTS:
                objection = "its own loss"
        script = self._world.script
        is_last_optimizer = self._optimizer_index + 1 == script.optimizers
        terms = VoteTerms(ends_iteration=is_last_optimizer, holds_joiners=False)
        if script.has_epochs:
            terms = self._loop.vote_terms()
            objection = "the top of an epoch" if is_last_optimizer else objection
        return Ballot(
            objection=objection,
            reduced_in=first.quorum_id,
            contributors=len(first.batches),
            samples=samples,
            shares=samples,
            ends_iteration=terms.ends_iteration,
            holds_joiners=terms.holds_joiners,
            holds_end=terms.holds_end,
            stage=stage,
        )

    def _issue_vote(self, quorum: Quorum, cast: VoteCast) -> None:
        self._differs = not self._is_catching_up and self._world.faults.wants_difference()
        # On GPUs, a vote that may change the members asks for a full comparison (step/voter.py).
        asks_to_compare = self._world.has_gpus and cast.proposal != quorum.id
        value = (
            self.replica.lineage,
            self.replica.attempt,
            cast.is_ok,
            cast.proposal,
            self._differs or asks_to_compare,
            self._optimizer_index,
            cast.stage,
            self._is_catching_up,
        )

        def voted(values: Sequence[object]) -> None:
            votes = [v for v in values if isinstance(v, tuple)]
            if len({vote[:2] for vote in votes}) > 1:
                raise Violation(f"I2 quorum {quorum.id} votes on different steps")
            if len({vote[5] for vote in votes}) > 1:
                raise Violation(f"I6 quorum {quorum.id} votes on the steps of different optimizers")
            proposals: list[QuorumId] = [vote[3] for vote in votes]
            is_ok = all(vote[2] for vote in votes)
            are_equal = not any(vote[4] for vote in votes)
            if any(vote[7] and not vote[2] for vote in votes) and not is_too_few(votes):
                raise Violation(f"P2 a learner aborts a step of quorum {quorum.id}")
            said = tuple(vote[6] for vote in votes if vote[6] is not None)
            if len(said) not in (0, len(votes)):
                raise Violation(f"P3 the members of {quorum.id} disagree on who catches up")
            ended = VoteEnded(quorum.id, is_ok, min(proposals), max(proposals), are_equal, said)
            self._report(ended)

        def is_too_few(votes: Sequence[tuple[object, ...]]) -> bool:
            return sum(not vote[7] for vote in votes) < self.replica.min_replicas

        self._issue(quorum, "vote", value, voted)

    def _compare(self, quorum: Quorum) -> None:
        """Where there is no majority, all take over the weights of one: the schedule continues."""
        differs, self._differs = self._differs, False

        def compared(values: Sequence[object]) -> None:
            is_odd = differs and 2 * sum(map(bool, values)) < sum(v is not None for v in values)
            is_incurable = self._world.faults.is_difference_incurable
            fate = Difference.INCURABLE if is_incurable else Difference.HERE
            self._report(Compared(quorum.id, fate if is_odd else Difference.NONE, "as drawn"))

        self._world.faults.reached("Compare", self)
        self._issue(quorum, "compare", None if self._is_catching_up else differs, compared)

    def _recover(self, move: Recover) -> None:
        self._mark(Activity.RECOVERING)
        if move.as_learner and self._world.catch_up_fault is CatchUpFault.DONOR_RAISES:
            self._report(DropOut(move.quorum.id, DropOutReason.NOT_SERVED, "the donor has raised"))
            return
        self._is_entry = move.as_learner
        self._world.transfer_type(
            self, self._world, move, lambda weights: self._fetched_all(move, weights)
        ).start()

    def _fetched_all(self, move: Recover, fetched: Weights) -> None:
        """Let go of those who served it, and continue with it."""
        self._has_fetched(move.quorum)
        newest = self._fetch = object()

        def met() -> None:
            # Where the end of the barrier raced with a freeze, its thread may be elsewhere by now.
            if self._busy is None and self._fetch is newest and self.replica.lineage is None:
                self._take(move.lineage, fetched)
                self._report(StateRecovered(move.quorum.id))

        self._issue(move.quorum, "transfer_barrier", None, lambda _: met())

    def _has_fetched(self, quorum: Quorum) -> None:
        self.fetched_in.add(quorum.id)
        self._world.faults.reached("Fetched", self)

    def fail_fetch(self, move: Recover, why: str) -> None:
        self._stop_relaying()
        self._report(CollectiveFailed(move.quorum.id, move.source, f"recovery: {why}"))

    def _stop_relaying(self) -> None:
        if self.arrived is not None:
            self.arrived.is_revoked = True

    def may_overwrite(self, lineage: Lineage) -> bool:
        """As `fetching.py`: a fresh process of a group of one rank, and not at the beginning of a history."""
        replica = self.replica
        return (
            self._world.ranks == 1
            and replica.evictions == 0
            and lineage.step > replica.config.start_step
        )

    def tear(self) -> None:
        """The first chunk lands in what it trains."""
        self.is_torn = True
        self.weights = Weights(TORN, TORN)

    # ---- a donor

    @property
    def memory(self) -> Memory:
        return Memory(self.weights.value, self.weights.step, self._changes)

    def _serves(self) -> bool:
        """After a barrier, before anything changes: where others need the state it pauses until they have it."""
        quorum_id, self._settling = self._settling, None
        replica = self.replica
        quorum, plan = replica.quorum, replica.plan
        if quorum is None or quorum.id != quorum_id or plan is None or replica.is_frozen:
            return False
        if not plan.source_of or replica.rank in plan.source_of:
            return False
        if not replica.is_learner:
            if self._computed_for == replica.attempt_id:
                raise Violation(f"R7 {self.name} serves its state in the middle of a step")
            if self._world.script.has_epochs and self._optimizer_index:
                raise Violation(f"T11 {self.name} serves its state in the middle of an epoch")
            self.offer = Offer(quorum.id, self.memory)
            self._world.checkers.served(self.name, plan.lineage, self.weights)
            self._world.faults.reached("Served", self)
        replica.choose_account(replica.next_move(), self._world.now)
        return self._pause_for_joiners(quorum, [quorum.members[rank].id for rank in plan.source_of])

    def _pause_for_joiners(self, quorum: Quorum, joiners: Sequence[MemberId]) -> bool:
        def let_go() -> None:
            ranks = range(self._world.ranks)
            parties = [self._world.process_of(joiner, rank) for joiner in joiners for rank in ranks]
            have_all = all(party is not None and quorum.id in party.fetched_in for party in parties)
            self._world.checkers.let_go(self.name, quorum.id, have_all=have_all)
            self._advance()

        self._issue(quorum, "transfer_barrier", None, lambda _: let_go())
        return True

    def _revoke(self) -> None:
        """The training thread continues, for whatever reason."""
        if self.offer is not None:
            self.offer.is_revoked, self.offer = True, None

    def _change(self) -> None:
        """What it trains is about to change: by a forward pass (running means), an optimizer, or a state taken over."""
        self._world.checkers.changes(self.name, self.offer)
        self._changes += 1

    def _take(self, lineage: Lineage, weights: Weights) -> None:
        self._stop_relaying()
        self._change()
        self.weights, self.is_torn = weights, False
        self._applied_step, self._history = lineage.step, lineage.history
        self._world.checkers.recovered(self.name, lineage, weights)
        self._catch_up = None
        if self._is_entry:
            self._catch_up = self._world.catch_up_type(self, self._world)
            self.is_torn = True
            self._entered_after = self.replica.evictions

    # ---- a learner

    @property
    def _is_catching_up(self) -> bool:
        return self._catch_up is not None and bool(self.replica.is_learner)

    def _note_full_member(self) -> None:
        """Between two steps: a rank that was a learner, and holds the state now, must have it."""
        replica = self.replica
        is_unbroken = replica.evictions == self._entered_after
        if self._catch_up is None or not replica.holds_state or not is_unbroken:
            return
        self._catch_up, self.is_torn = None, False
        if self._world.checkers.weights.get(replica.lineage) not in (None, self.weights.value):
            raise Violation(f"P3 {self.name} is whole, with other weights than the members'")

    def _step_optimizer(self, lineage: Lineage, units: tuple[Unit, ...]) -> None:
        """Apply a committed step. What a learner makes of it proves nothing."""
        self._change()
        self.weights = self.weights.applied(units)
        if self._catch_up is None:
            self._world.checkers.applied(self.name, lineage, self.weights, units)
        elif self._world.catch_up_fault is CatchUpFault.WEIGHTS_STAY_WRONG:
            self.weights = Weights(TORN, self.weights.step)
        too_few = len(units[0].batches) < self._world.lighthouse.config.min_replicas
        if self._world.allows_catch_up and too_few:
            raise Violation(f"P1 step {lineage.step} commits with fewer than min_replicas")
