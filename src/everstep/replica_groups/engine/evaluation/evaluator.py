"""Sets up each call of `manager.evaluate`: its name, the groups that take part, and the buffers.

The groups exchange no message to agree on these. Each derives them from the last committed step,
which it is given. evaluation.py then shares the batches out and adds the results up.
"""

import collections
from collections.abc import Callable

from everstep.core.types import MemberId
from everstep.replica_groups.engine.evaluation.evaluation import Evaluation
from everstep.replica_groups.engine.evaluation.evaluation_buffers import EvaluationBuffers
from everstep.replica_groups.engine.evaluation.evaluation_peers import EvaluationPeers
from everstep.replica_groups.engine.evaluation.joint_write import write_jointly
from everstep.replica_groups.engine.member.main_rank import MainRank
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.engine.state.registry import Registry


class Evaluator:
    """Runs this rank's evaluations, and keeps what they need to know of the steps between them."""

    def __init__(self, registry: Registry, main_rank: MainRank, settle: Callable[[], None]) -> None:
        """`main_rank` knows who made the last step.

        `settle` makes this member enter the new quorum after a failure.
        """
        self._registry = registry
        self._main_rank = main_rank
        self._settle = settle
        # True while `run` has put the lowest-ranked group's buffers into the modules.
        self.has_replaced_buffers = False
        # Together with the step, this gives each evaluation its name.
        self._calls_since_step: collections.Counter[str] = collections.Counter()
        # The last committed step that this group took part in.
        self._last_commit: StepResult | None = None
        # A learner (a group that is catching up) drops out if the other groups do not begin the
        # evaluation in time. This counts how often this group has done so. Its timeout doubles each
        # time, up to a limit.
        self._times_dropped_out = 0

    def next_name(self, last_commit: StepResult | None, step: int, kind: str = "") -> str:
        """Count a call of this kind, and return a name for it that all groups agree on."""
        if last_commit is not self._last_commit:
            self._last_commit = last_commit
            self._calls_since_step.clear()
        self._calls_since_step[kind] += 1
        return f"{kind}{step}.{self._calls_since_step[kind]}"

    def write(
        self,
        name: str,
        write: Callable[[], str],
        *,
        known_step: int,
        runtime: MemberRuntime,
        is_main: bool,
    ) -> str:
        """Have one group call `write`, and return why it has failed, or "" (joint_write.py)."""
        members, learners = self._members(known_step)
        is_expected = runtime.view().member in (*members, *learners)
        peers = EvaluationPeers(runtime, members, learners, name, self._settle)
        # A group that has just rejoined is on its own, and must not overwrite the others' file.
        return write_jointly(runtime, peers, write if is_expected or is_main else str)

    def _members(self, known_step: int) -> tuple[tuple[MemberId, ...], tuple[MemberId, ...]]:
        """Return the groups that have made the last committed step, and its learners.

        If this group has missed that step, the others do not expect it. Both are then empty, and it
        works alone.
        """
        if self._last_commit is None or self._last_commit.step != known_step:
            return (), ()
        return self._main_rank.last_members, self._last_commit.listeners

    def run[Result](
        self,
        name: str,
        evaluate: Callable[[Evaluation, EvaluationBuffers], Result],
        *,
        copies: Copies | None,
        known_step: int,
        runtime: MemberRuntime,
        runs_modules: bool,
    ) -> tuple[Result, bool | None]:
        """Set up an Evaluation. Return what `evaluate` makes of it, and `is_first_survivor`.

        `is_first_survivor` says whether this group is the lowest-ranked one that has survived the
        evaluation, which makes it the main group (main_rank.py). The value is None if this group is
        a learner, or has shared the batches with no other group.

        `copies` connects the ranks of this group, if each holds the whole model. `known_step` is
        the job's last committed step, as far as this group knows. `runs_modules` says that
        `evaluate` runs the script's modules. All groups then use the module buffers of the
        lowest-ranked group.
        """
        group_peers = None if copies is None else copies.group_peers
        members, learners = self._members(known_step)
        evaluation = Evaluation(
            runtime, members, name, self._settle, group_peers, learners, self._times_dropped_out
        )
        buffers = EvaluationBuffers(self._registry.modules if runs_modules else {})
        with buffers.restored_afterwards():
            if copies is not None:
                buffers.copy_from_rank_0(copies)
            self.has_replaced_buffers = runs_modules
            try:
                result = evaluate(evaluation, buffers)
            finally:
                self.has_replaced_buffers = False
        self._times_dropped_out = evaluation.times_dropped_out
        return result, evaluation.is_first_survivor()
