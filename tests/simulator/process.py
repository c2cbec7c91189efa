"""A replica group of one process in the virtual world: a training thread that follows the machine's moves."""

from typing import TYPE_CHECKING

from everstep.core.member.moves import Build, Compare, Recover, Reduce, Rejoin, Vote
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import ReadyToRejoin
from everstep.core.messages import Activity
from everstep.core.recovery import Claim
from everstep.core.types import Quorum
from tests.simulator.checkers import Batch, Violation, Weights
from tests.simulator.trainer import Trainer

if TYPE_CHECKING:
    from tests.simulator.world import World


class Process(Trainer):
    """One start of it."""

    replica: Replica

    def __init__(self, world: World, name: str, config: ReplicaConfig, initial: Weights) -> None:
        super().__init__(world, name, config.replica_id, initial)
        self.replica = world.replica_type(config)
        self._batch: Batch = (name, 1)
        # (step, attempt, evictions) that it computes for
        self._batch_for: tuple[int, int, int] | None = None
        self._computed = 0  # units of it
        self._evictions = 0
        self.replica.stopwatch.ledger.begin(world.now)

    def _advance(self) -> None:
        if not self.is_alive or self._is_hung or (self._busy is not None and not self._is_let_go()):
            return
        if self._world.now < self.frozen_until:
            self.wait_for(("stopped",), self.frozen_until - self._world.now, lambda: None)
            return
        self._revoke()
        if self._settling is not None and self._serves():
            return
        self._take_decisions()
        if self._is_leaving:
            return
        self._note_full_member()
        self._hand_over(self.replica.units)
        has_everything = len(self._seen) == self._world.script.units_of(self.replica.step)
        move = self.replica.next_move(at_vote=has_everything)
        self.replica.choose_account(move, self._world.now)
        match move:
            case Build(quorum, claim):
                self._world.faults.reached("Build", self)
                if self._must_end(claim):
                    self._world.exited(self)
                    return
                self._build(quorum, claim)
            case Recover():
                self._world.faults.reached("Recover", self)
                self._recover(move)
            case Reduce(quorum):
                self._world.faults.reached("Reduce", self)
                self._reduce(quorum)
            case Compare(quorum):
                self._compare(quorum)
            case Vote(quorum, must_be_no):
                self._vote(quorum, must_be_no)
            case Rejoin():
                self._mark(Activity.WAITING)
                self._report(ReadyToRejoin())
            case _:
                self._mark(Activity.WAITING)

    def _take_decisions(self) -> None:
        """What the step() call of a script does when its step is decided: run the optimizer, or drop the gradient."""
        replica = self.replica
        if replica.departure.has_left or replica.departure.refusal is not None:
            if not self._is_leaving:
                self._is_leaving = True
                self._world.left(self)
            return
        if replica.evictions != self._evictions:
            self._evictions = replica.evictions
            self._new_batch(is_evicted=True)
            self._applied_step = -1
        if replica.lineage is None:
            self._applied_step = -1
            return
        if self._applied_step < 0:
            self._applied_step = replica.step
            # its own initial state starts a history
            self.weights = Weights(self.weights.value, replica.step)
        if replica.step == self._applied_step + 1:
            units = tuple(self._seen)
            if len(units) != self._world.script.units_of(self._applied_step):
                raise Violation(
                    f"F2 {self.name} committed step {replica.step}, and its script was given {units}"
                )
            self._step_optimizer(replica.lineage, units)
            self._applied_step = replica.step
            self._new_batch()
        elif replica.step != self._applied_step:
            raise Violation(
                f"{self.name} applied step {self._applied_step} but committed {replica.step}"
            )
        elif self._batch_for is not None and self._batch_for[:2] != (replica.step, replica.attempt):
            self._world.checkers.aborted(
                self.name, replica.lineage, self._batch_for[1], tuple(self._seen)
            )
            self._world.aborted(self.name, replica.step)
            self._new_batch()

    def _must_end(self, claim: Claim) -> bool:
        """It is to start a history with what a transfer that did not end has left of its weights."""
        if claim.lineage is not None and self._is_catching_up:
            raise Violation(f"P1 {self.name} claims {claim.lineage} while it catches up")
        return claim.lineage is not None and self.is_torn

    def _new_batch(self, *, is_evicted: bool = False) -> None:
        self._advance_optimizer(is_evicted=is_evicted)
        self._batch = (self.name, self._batch[1] + 1)
        self._batch_for, self._computed = None, 0
        self._forget_units()

    def _reduce(self, quorum: Quorum) -> None:
        """The next unit: compute it, or issue it; where the script does not wait for each, those after it as well."""
        replica = self.replica
        key = (replica.step, replica.attempt, replica.evictions)
        self._batch_for = key
        script, unit = self._world.script, replica.units
        if self._computed <= unit:

            def computed() -> None:
                if self._batch_for == key == (replica.step, replica.attempt, replica.evictions):
                    self._computed = (
                        script.units_of(replica.step) if script.is_burst(replica.step) else unit + 1
                    )

            self._mark(Activity.COMPUTING)
            if self._hangs_next:
                self._hangs_next, self._is_hung = False, True
                return
            self._change()
            self._computed_for = replica.attempt_id
            seconds = self._world.compute_s(replica.step) / script.units_of(replica.step)
            self.wait_for(("compute",), seconds, computed)
            return
        if not self._is_catching_up:
            self._world.checkers.contributes(self.name, self.weights)
        self._reduce_next(quorum, self._batch, self._computed)

    def _vote(self, quorum: Quorum, must_be_no: bool) -> None:
        is_ok = not must_be_no and not self._world.faults.wants_veto()
        cast = self.replica.cast_vote(self._ballot("" if is_ok else "veto"))
        if cast is None:
            return
        self._world.faults.reached("VoteCast", self)
        self._issue_vote(quorum, cast)
