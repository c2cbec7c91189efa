"""Former methods of the Manager, which now live in its Engine. Each one forwards the call.

Releases 0.1.0 and 0.2.0 had them as public methods, so they keep working. `help(es.Manager)` omits
them, and new code should use engine/api.py instead.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from types import CodeType

import torch

from everstep.core.loop.kinds import DRAWS
from everstep.core.loop.step_kinds import BY_SCRIPT
from everstep.replica_groups.engine.api import EngineApi, WarningRanks
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.reductions.reduction_log import Reduction
from everstep.replica_groups.engine.reductions.sample_sources import Samples
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.engine.state.live_state import Checkpoints, LiveState
from everstep.replica_groups.engine.state.registry import WrappedOptimizer
from everstep.replica_groups.engine.state.wrapped_modules import Reducer
from everstep.replica_groups.engine.step.script_reductions import AllReduce
from everstep.replica_groups.gradients.reducer import PASSES_WITHOUT_STEP
from everstep.settings.releases import takes_before_step


class _ShowsOnlyUsersMethods(type):
    """Hides the former methods from `dir()` of the class, and so from `help()` and completion."""

    def __dir__(cls) -> list[str]:
        former = {name for name in vars(FormerMethods) if not name.startswith("_")}
        return [name for name in super().__dir__() if name not in former]


class FormerMethods(metaclass=_ShowsOnlyUsersMethods):
    """A base of the Manager, for programs of earlier releases."""

    _engine: Engine
    _api: EngineApi

    # ---- a step

    # The decorator also accepts the arguments of release 0.1.0: `(before_step, objection)`.
    @takes_before_step
    def decide(self, objection: str = "", turn: str = BY_SCRIPT) -> StepResult:
        # `turn` is the step's kind (core/loop/step_kinds.py).
        return self._engine.decide(objection, turn)

    def zero_gradients(self, place: tuple[CodeType, int]) -> None:
        self._engine.loop.zero_grad(place)

    def ends_loop(self, is_over: bool) -> bool:
        """Return whether the loop ends here: it `is_over`, and its last step has committed."""
        ends = is_over and self._engine.participant.did_last_step_commit
        if ends:
            self._engine.loop.loop_runs_out(DRAWS)
        return ends

    def skip_open_step(self) -> None:
        self._engine.loop.end_open_step()

    def issue(self, reduction: Reduction) -> AllReduce:
        return self._engine.issue(reduction)

    def reduce(self, reduction: Reduction) -> None:
        self._engine.reduce(reduction)

    def end_batches(self) -> None:
        self._api.end_batches()

    def complete_reductions(self) -> None:
        self._engine.complete_reductions()

    def check_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        self._engine.check_averaged(parameters)

    # ---- what the script registers

    def add_optimizer(self, name: str, prepare: Callable[[], object]) -> str:
        return self._api.add_optimizer(name, WrappedOptimizer(None, prepare))

    def add_reducer(self, name: str, reducer: Reducer) -> None:
        self._engine.modules.add(name, reducer)

    def set_samples(self, samples: Samples) -> None:
        self._engine.samples.add(self._engine.samples.name_for("samples"), samples)

    def set_checkpoints(self, checkpoints: Checkpoints) -> None:
        self._engine.set_checkpoints(checkpoints)

    # ---- reports and advice for the user

    def loading(self) -> AbstractContextManager[None]:
        return self._engine.loop.loading()

    def note_evaluation(self) -> None:
        self._api.note_forward(is_training=False)

    def note_forward(self) -> None:
        self._api.note_forward(is_training=True)

    def say_overruled(self, what: str) -> None:
        self._engine.advice.warn_of_overruled(what)

    def say_undecided(self, passes: int) -> None:
        self._api.warn_once(PASSES_WITHOUT_STEP, passes, by=WarningRanks.EACH_GROUP)

    def say_same_batches(self) -> None:
        if self._engine.participant.is_main():
            self._engine.advice.same_batches()

    # ---- questions

    def members(self) -> tuple[tuple[str, ...], str]:
        return self._engine.participant.members()

    def group_place(self) -> tuple[int, int]:
        return self._engine.participant.group_place()

    def lineage(self) -> str:
        return self._engine.participant.lineage()

    def has_been_drained(self) -> bool:
        return self._engine.participant.has_been_drained()

    @property
    def live_state(self) -> LiveState:
        return self._engine.live_state

    @property
    def is_running(self) -> bool:
        return self._engine.participant.is_running

    @property
    def rank_name(self) -> str:
        return self._engine.participant.rank_name

    @property
    def announced_groups(self) -> int:
        return self._engine.participant.announced_groups

    @property
    def has_open_step(self) -> bool:
        return self._engine.participant.has_open_step

    @property
    def has_begun(self) -> bool:
        return self._engine.participant.has_ever_begun

    @property
    def has_begun_batch(self) -> bool:
        return self._api.iteration.has_begun_batch

    @property
    def has_one_reducer(self) -> bool:
        return self._engine.modules.is_only_one

    @property
    def reducers_made(self) -> int:
        return self._engine.modules.wrapped_so_far

    @property
    def shares_batches(self) -> bool:
        return self._engine.modules.share_batches

    @shares_batches.setter
    def shares_batches(self, value: bool) -> None:
        self._engine.modules.share_batches = value

    @property
    def accumulated(self) -> int:
        return self._engine.step_so_far.batches_handed_out

    @accumulated.setter
    def accumulated(self, value: int) -> None:
        self._engine.step_so_far.hand_out_batch(value, are_more_to_come=self.accumulates)

    @property
    def accumulates(self) -> bool:
        return self._engine.step_so_far.has_more_batches

    @accumulates.setter
    def accumulates(self, value: bool) -> None:
        self._engine.step_so_far.hand_out_batch(self.accumulated, are_more_to_come=value)
