"""The ranks of one replica group in the virtual world: what the Stepper does on each, with their machines."""

import abc
from collections.abc import Callable
from typing import TYPE_CHECKING

from everstep.core.member.attempts import AttemptId, Beginning, Outcome
from everstep.core.member.moves import Apply, Build, Compare, Move, Recover, Reduce, Rejoin, Vote
from everstep.core.member.replica_events import Applied, Leave, ReadyToRejoin, StateRecovered
from everstep.core.messages import Activity
from everstep.core.types import Lineage, Quorum
from tests.simulator.checkers import Violation, Weights
from tests.simulator.group_rank import GroupRank

if TYPE_CHECKING:
    from tests.simulator.teams import Team

OLD_QUORUM_S = 0.5  # that the others keep it open for one that leaves
MOVES_MAX = 100  # without anything that takes time: more is a spin


class RankParty(GroupRank):
    """One rank. Its script computes, may wait for a first reduction before it adds a second, and comes to the vote."""

    def __init__(self, team: Team, name: str, rank: int, initial: Weights) -> None:
        super().__init__(team, name, rank, initial)
        self._script_has_ended = False
        self._try: AttemptId | None = None  # the attempt under way
        self._is_agreeing = False
        self._number = 0  # of batches that ended
        self._fetched: tuple[Lineage, Weights]
        # those who served what was fetched: before it is applied
        self._barrier_quorum: Quorum | None = None
        self._reset()

    def _reset(self) -> None:
        self._try = None
        self._computed = 0  # units of the step
        self._has_clipped = False
        self._objection = ""
        self._forget_units()

    # ---- the training thread

    def _advance(self) -> None:
        for _ in range(MOVES_MAX):
            if self._waits_in is not None and self._is_let_go():
                self._end_collective(self._busy)
            if (
                not self.is_alive
                or self._is_hung
                or self._busy is not None
                or not self._make_move()
            ):
                return
        raise Violation(f"{self.name} spins: {self.replica.next_move()}")

    def _end_collective(self, busy: object) -> None:
        """The others continued without it: in the end they close the quorum that it was in."""

        def ended() -> None:
            if self._busy is busy:
                self._busy = None
                self._advance()

        self._world.after(OLD_QUORUM_S, ended)

    def _make_move(self) -> bool:
        """One move of it. Whether to look again at once."""
        replica = self.replica
        if self._world.now < self.frozen_until:
            self.wait_for(("stopped",), self.frozen_until - self._world.now, lambda: None)
            return False
        self._revoke()
        if replica.departure.refusal is not None:
            self.team.handle_refusal(self)
            return False
        if self._script_has_ended:
            if replica.have_all_scripts_ended:
                self.has_left = True
                self.kill()
            return False
        if replica.can_never_rejoin:
            self.team.fail(self, "the script has exited on another rank")
            return False
        if self._settling is not None:
            if replica.awaits_plan and replica.quorum.id == self._settling:
                return False  # for the other ranks' barriers
            self._note_history()
            if self._serves():
                return False
        if self._is_agreeing:
            return self._agree()
        if self._try is not None:
            self._hand_over(replica.given_in(self._try))
            if self._continue_script():
                return False
        return self._follow(replica.next_move(at_vote=self._is_at_vote))

    @property
    def _units(self) -> int:
        """Of the step at hand."""
        return self._world.script.units_of(self._try.step) if self._try is not None else 0

    @property
    def _is_at_vote(self) -> bool:
        """Its script was given everything, and has clipped its gradients."""
        has_clipped = self._has_clipped or not self._world.script.clips
        return self._try is not None and len(self._seen) == self._units and has_clipped

    def _follow(self, move: Move) -> bool:
        replica = self.replica
        replica.choose_account(move, self._world.now)
        if isinstance(move, Apply):
            self._apply()
            return False
        if self._try is not None and self._try != replica.attempt_id:
            self._close()
            return True
        if self._try is None:
            self._note_full_member()
        if self._try is None and replica.has_leader_begun:
            self._begin()
            return True
        is_done = (
            self._try is None
            and self.team.ends_at is not None
            and replica.step >= self.team.ends_at
        )
        if replica.departure.has_left or is_done:
            self._script_has_ended = True
            self.team.script_ended(self, len(self._seen))
            self._say(Leave("drained" if replica.departure.has_left else "done"))
            return True
        if self._try is None and isinstance(move, Reduce):
            self._begin()
            return True
        return self._make(move)

    def _continue_script(self) -> bool:
        """The script was given what it waited for: it runs, whatever else has happened; so do those of the others."""
        is_given = len(self._seen) == self._computed
        if is_given and self._computed < self._units:
            self._compute()
        elif is_given and not self._is_at_vote:
            self._clip()
        return self._busy is not None or self._is_hung

    def _fetched_all(self, move: Recover, fetched: Weights) -> None:
        self._has_fetched(move.quorum)
        self._take(move.lineage, fetched)
        self._barrier_quorum = move.quorum
        self._report(StateRecovered(move.quorum.id))

    def _take(self, lineage: Lineage, weights: Weights) -> None:
        """Aside, until every rank has its part."""
        self._fetched = (lineage, weights)

    def _apply(self) -> None:
        """Having let go of those who served it, or lost them."""
        quorum, self._barrier_quorum = self._barrier_quorum, None
        if quorum is not None and (
            self._aborted_quorum is None or self._aborted_quorum < quorum.id
        ):
            self._mark(Activity.RECOVERING)
            self._issue(quorum, "transfer_barrier", None, lambda _: self._advance())
            return
        self._world.faults.reached("Apply", self)
        lineage, weights = self._fetched

        def applied() -> None:
            super(RankParty, self)._take(lineage, weights)
            self._say(Applied())

        self.wait_for(("apply",), self._world.draw("apply"), applied)

    def _begin(self) -> None:
        self._note_history()
        replica, begun = self.replica, self._begin_batch()
        self.team.began(self.name, self._number + 1, begun)
        if begun.attempt_id == replica.attempt_id and self.weights.step != replica.step:
            raise Violation(
                f"{self.name} trains step {replica.step} with the weights of step {self.weights.step}"
            )
        self._try = begun.attempt_id
        if self._world.script.is_sharded:
            self._mark(Activity.COMPUTING)
            self._change()
            self._with_the_ranks(f"forward {self._number + 1}", None, lambda: None)

    def _note_history(self) -> None:
        """It may have started one with what it has: its initial state, or what it applied of one that was lost."""
        lineage = self.replica.lineage
        if lineage is not None and self._history != lineage.history:
            self._history, self.weights = lineage.history, Weights(self.weights.value, lineage.step)

    def _compute(self) -> None:
        """The next unit; where it issues them all before it waits, all of them."""
        self._mark(Activity.COMPUTING)
        if self._hangs_next:
            self._hangs_next, self._is_hung = False, True
            return
        self._change()
        assert self._try is not None
        units, step = self._units, self._try.step

        def computed() -> None:
            self._computed = units if self._world.script.is_burst(step) else self._computed + 1

        self.wait_for(("compute",), self._world.compute_s(step) / units, computed)

    def _clip(self) -> None:
        """A collective of the script's own among the ranks of its group, between backward and step."""
        self._world.faults.reached("Clip", self)
        self._mark(Activity.COMPUTING)

        def clipped() -> None:
            self._has_clipped = True

        self._with_the_ranks(f"clip {self._number + 1}", (self._try, tuple(self._seen)), clipped)

    def _make(self, move: Move) -> bool:
        match move:
            case Build(quorum, claim):
                self._world.faults.reached("Build", self)
                if claim.lineage is not None and self.is_torn:
                    # It is to start a history with what it has fetched as a learner.
                    self._world.exited(self)
                    return False
                self._issued_in = quorum.id
                self._build(quorum, claim)
            case Recover(quorum):
                self._world.faults.reached("Recover", self)
                self._issued_in = quorum.id
                self._recover(move)
            case Reduce(quorum):
                self._world.faults.reached("Reduce", self)
                self._reduce(quorum)
            case Compare(quorum):
                self._issued_in = quorum.id
                self._compare(quorum)
            case Vote(quorum, must_be_no):
                return self._vote(quorum, must_be_no)
            case Rejoin():
                self._mark(Activity.WAITING)
                self._say(ReadyToRejoin())
                return True
            case _:
                self._mark(Activity.WAITING)
        return False

    def _reduce(self, quorum: Quorum) -> None:
        self._issued_in = quorum.id
        self._reduce_next(quorum, (self.team.name, self._number + 1), self._computed)

    def _with_the_ranks(self, what: str, value: object, then: Callable[[], None]) -> None:
        """A collective of the script's own, which ends when all ranks of this group are in it, and for nothing else."""
        self._busy = token = ("together", what)

        def done() -> None:
            if not self.is_alive or self._busy is not token:
                return
            if self._world.now < self.frozen_until:
                self._world.at(self.frozen_until, done)
                return
            self._busy = None
            then()
            self._advance()

        self.team.together(what, self, value, done)

    def _vote(self, quorum: Quorum, must_be_no: bool) -> bool:
        if self._world.faults.wants_veto():
            self._objection = "veto"
        elif self._world.script.skips():
            self._objection = "skipped"
        if must_be_no:
            self._objection = self._objection or "too few"
        cast, effects = self.replica.cast_ballot(self._ballot(self._objection))
        self._perform(effects)
        self._world.faults.reached("VoteCast", self)
        if cast is None:
            return True
        self._issued_in = quorum.id
        self._issue_vote(quorum, cast)
        return False

    # ---- the end of a batch

    def _close(self) -> None:
        replica, batch = self.replica, self._try
        assert batch is not None
        is_committed = replica.evictions == batch.evictions and replica.step == batch.step + 1
        self._end_batch(Outcome(is_committed, replica.step, ""))

    def _agree(self) -> bool:
        raise Violation(f"{self.name} waits for nobody's agreement")

    @abc.abstractmethod
    def _begin_batch(self) -> Beginning: ...

    @abc.abstractmethod
    def _end_batch(self, outcome: Outcome) -> None: ...

    def _finish(self, outcome: Outcome) -> None:
        assert self._try is not None
        self._number += 1
        lineage = self.team.ended(self, self._number, self._try, outcome)
        if outcome.committed:
            if len(self._seen) != self._units:
                raise Violation(
                    f"F2 {self.name} committed step {outcome.step}, and its script was given {self._seen}"
                )
            assert lineage is not None
            self._step_optimizer(lineage, tuple(self._seen))
        elif lineage is not None and self.replica.evictions == self._try.evictions:
            self._world.checkers.aborted(self.name, lineage, self._try.attempt, tuple(self._seen))
        self._advance_optimizer(is_evicted=outcome.step < 0)
        self._reset()
