"""What a learner's training thread does in the virtual world (replica_groups/engine/joining/catching_up.py).

Its weights are wrong until some pieces have come, one in each step. Which bytes travel is not in
this world: tests/replica_groups/engine/step/test_catching_up.py has that.
"""

import enum
import random
from typing import TYPE_CHECKING

from everstep.core.member.learners import CatchUpStage, DropOutReason
from everstep.core.member.replica_events import DropOut
from tests.simulator.checkers import TORN, Weights

if TYPE_CHECKING:
    from tests.simulator.trainer import Trainer
    from tests.simulator.world import World

PIECES_MAX = 3


class CatchUpFault(enum.Enum):
    """What goes wrong for every group that is catching up in a schedule."""

    NONE = enum.auto()
    DONOR_RAISES = enum.auto()
    WEIGHTS_STAY_WRONG = enum.auto()
    SCRIPT_OBJECTS = enum.auto()


class CatchUp:
    """One rank's way from its entry to the whole state."""

    def __init__(self, party: Trainer, world: World) -> None:
        self._party = party
        self._world = world
        self._lacking = random.Random(f"{world.seed} {party.name}").randint(0, PIECES_MAX)
        self._entered_at = party.weights.step
        self._was_repaired = False
        self._said: dict[tuple[int, int], CatchUpStage] = {}
        if self._lacking:
            party.weights = Weights(TORN, party.weights.step)

    def stage(self) -> CatchUpStage:
        """Fetch or check, once in each attempt, and return what to say in its vote."""
        replica = self._party.replica
        key = (replica.step, replica.attempt)
        if key not in self._said:
            self._said[key] = self._next_stage(replica.learners[replica.rank])
        return self._said[key]

    def _next_stage(self, said_last: CatchUpStage) -> CatchUpStage:
        if said_last is CatchUpStage.FETCHING and self._lacking:
            self._lacking -= 1
            if not self._lacking:
                self._party.weights = self._of_donor()
        if said_last is CatchUpStage.CHECKING:
            self._world.faults.reached("Checked", self._party)
            return self._check()
        return CatchUpStage.FETCHING if self._lacking else CatchUpStage.CHECKING

    def _of_donor(self) -> Weights:
        lineage = self._party.replica.lineage
        return Weights(self._world.checkers.weights[lineage], lineage.step)

    def _check(self) -> CatchUpStage:
        party = self._party
        has_stepped = party.weights.step > self._entered_at
        if self._is_equal():
            return CatchUpStage.FULL if has_stepped else CatchUpStage.CHECKING
        if self._was_repaired and party.replica.quorum is not None:
            party.say(
                DropOut(party.replica.quorum.id, DropOutReason.UNSETTLED, "weights differ again")
            )
        self._was_repaired = True
        self._entered_at = party.weights.step
        party.weights = self._of_donor()
        return CatchUpStage.CHECKING

    def _is_equal(self) -> bool:
        return self._party.weights == self._of_donor()
