"""Follows a script that has called `es.init_process_group()`, and reduces over all its ranks.

Before the script's loop, a reduction goes through the setup's host (setup/). From then on it is a
part of the current step. train/world/ builds torch's default group on that.
"""

from typing import Any

import torch

from everstep.engine.absence import Absence
from everstep.engine.engine import Engine
from everstep.engine.loop.range_place import Stage
from everstep.engine.range_loop import Unit
from everstep.engine.reductions.reduction_log import TensorReduction
from everstep.engine.setup.setup_collectives import SetupCollectives
from everstep.engine.state.random_streams import RandomStreams
from everstep.engine.state.registry import Part
from everstep.engine.step.script_reductions import checked_reduce_op
from everstep.errors import ConfigError
from everstep.logs import announce

# A step keeps the results of its reductions until its vote. A validation makes no steps, so its
# reductions get a vote of their own at either of these limits.
UNVOTED_COLLECTIVES_MAX = 100
UNVOTED_BYTES_MAX = 64 << 20

_NO_STATE = (
    "the loop begins, and Everstep has not been given the model. Before it, write `model = "
    "es.DistributedDataParallel(manager, model)` and `optimizer = es.Optimizer(manager, optimizer)`"
)


class World:
    """The world of one running engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._session = engine.participant.session
        self._setup = SetupCollectives(
            self._session.runtime, engine.rank_layout.among_ranks, engine.job_ranks
        )
        self._absence = Absence(engine)
        self._streams = RandomStreams(engine.job_ranks.rank)
        self._unit = Unit.STEP
        # The digest of the setup of the group whose state this one has fetched, if it has.
        self._donors_digest = ""
        self._explained: set[str] = set()
        self._unvoted_collectives = 0
        self._unvoted_bytes = 0

    def start(self, timeout_s: float) -> None:
        """`timeout_s` is how long this group may keep the others waiting."""
        engine = self._engine
        self._session.runtime.note_patience(timeout_s)
        self._session.recovery.tell_number(engine.job_ranks.group_number)
        engine.ranges.require(self)
        # A sum is scaled to the world's size, so a count of tokens stays right through a failure.
        engine.advice.may_warn_of_counts = False
        engine.register(Part("world", self._state_dict, self._load_state_dict))
        self._setup.start(self._session.at_end)

    # ---- the script's collectives

    def reduce(self, tensor: torch.Tensor, op: str, name: str) -> tuple[torch.Tensor, int]:
        """Return the tensor reduced over the ranks that are there, and the number of their groups.

        `name` is the script's word for the collective, such as "broadcast".
        """
        engine = self._engine
        reduce_op = checked_reduce_op(tensor, op)
        is_in_setup = engine.ranges.place.stage is Stage.BEFORE
        if not is_in_setup:
            # This must precede the collective within the group (see `Engine.allreduce`).
            engine.loop.get_ready()
        copies = engine.rank_layout.among_ranks
        if copies is None:
            reduced = tensor.detach().clone(memory_format=torch.contiguous_format)
        else:
            reduced = copies.reduce(tensor, reduce_op)
        if is_in_setup:
            groups = self._setup.reduce(reduced, "sum" if op == "avg" else op, name)
        elif engine.ranges.is_behind:
            groups = 1
        else:
            groups = self._reduce_in_step(TensorReduction(reduced, reduce_op, False, reduced))
        if op == "avg":
            reduced /= groups * engine.participant.ranks_per_group
        return reduced, groups

    def _reduce_in_step(self, reduction: TensorReduction) -> int:
        """Reduce with the other groups, and return how many took part."""
        engine = self._engine
        loop = engine.loop
        engine.issue(reduction).wait()
        loop.check_keeps_place()
        self._unvoted_collectives += 1
        self._unvoted_bytes += reduction.result().nbytes
        is_vote_due = (
            self._unvoted_collectives >= UNVOTED_COLLECTIVES_MAX
            or self._unvoted_bytes >= UNVOTED_BYTES_MAX
            # No group may exit before all have the result of the script's last collective.
            or engine.ranges.place.stage is Stage.AFTER
        )
        if is_vote_due and not loop.step_so_far.has_gradients and not engine.modules.are_used:
            loop.skip_open_step()
            self._note_vote()
        return reduction.contributors

    def explain_once(self, text: str, *values: object) -> None:
        """Log a rule for absent ranks when it first applies."""
        participant = self._engine.participant
        if text not in self._explained and participant.is_first_rank_present():
            self._explained.add(text)
            participant.session.runtime.log.warning(text, *values)

    def _note_vote(self) -> None:
        self._unvoted_collectives = 0
        self._unvoted_bytes = 0

    # ---- what the range loop calls (WorldEvents)

    def loop_begins(self, unit: Unit) -> None:
        if not self._engine.registry.modules:
            raise ConfigError(_NO_STATE)
        self._unit = unit
        self._streams.loop_begins()
        self._setup.end()
        if self._setup.is_job_running and unit is Unit.EPOCH:
            announce(self._session.runtime.log, "this group joins at the top of the next epoch")

    def group_has_entered(self) -> None:
        lineage = self._session.runtime.view().lineage
        if lineage is not None:
            self._setup.note_entered(lineage.history, self._donors_digest or self._setup.digest)

    def step_committed(self) -> None:
        self._note_vote()
        self._absence.step_committed(self._unit.value)

    def script_has_finished(self) -> None:
        self._absence.script_has_finished()

    def _state_dict(self) -> dict[str, object]:
        return {"setup": self._setup.digest, "random": self._streams.state_dict()}

    def _load_state_dict(self, state: dict[str, Any]) -> None:
        if not self._engine.live_state.is_from_checkpoint:
            self._donors_digest = state["setup"]
        # Before the job's first step, each rank keeps the seed that its script has set.
        if self._engine.participant.batches_committed:
            self._streams.load_state_dict(state["random"])
