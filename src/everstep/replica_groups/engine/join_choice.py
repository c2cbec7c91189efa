"""Chooses whether groups catch up while the others train, or the others wait for each joiner.

The Manager's `join` argument decides. Without it, groups catch up if the script's loop or trainer
is known to allow that. Some loops always wait. A *learner* is a group that is catching up.
"""

from typing import Any

from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.loop.script_loop import ScriptLoop
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import JOINS_UNMARKED, LiveState
from everstep.settings.config import JoinMode


class JoinChoice(Listener):
    """Holds the join mode, and sets up catching up just before this group's first step.

    The code for catching up is imported then, unless it is forbidden or impossible. A mode that is
    still unchosen may later change to catching up (`prefer_catch_up`).
    """

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        comparison: Comparison,
        mode: JoinMode,
        loop: ScriptLoop,
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._comparison = comparison
        self._mode = mode
        self._loop = loop
        # This is `loop.has_joined_unmarked` of the group that has begun the job's history.
        self._does_job_join_unmarked = False

    def prefer_catch_up(self) -> None:
        """Let groups catch up, unless a mode is chosen: the script is known to be fit for it."""
        if self._mode is JoinMode.UNCHOSEN:
            self._mode = JoinMode.RUN_ALONG
            if self._participant.is_running and self._participant.has_ever_begun:
                self._participant.session.stepper.catch_up_hooks.allow_after_joining()

    def forbid_catch_up(self) -> None:
        """Make the members wait for each joiner. Call this before the first step."""
        self._mode = JoinMode.WAIT

    @property
    def may_catch_up(self) -> bool:
        return self._participant.session.can_catch_up and self._mode is not JoinMode.WAIT

    @property
    def catches_up(self) -> bool:
        return self.may_catch_up and self._mode is JoinMode.RUN_ALONG

    def session_begins(self) -> None:
        session = self._participant.session
        if session.runtime.has_lighthouse:
            # If the job is running already, the first forward pass gets the job's weights.
            session.recovery.first_weights.start(join=self._loop.join_unmarked)

    def state_dict(self) -> dict[str, object]:
        return {JOINS_UNMARKED: self._does_job_join_unmarked}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not self._live_state.is_from_checkpoint:
            self._does_job_join_unmarked = state.get(JOINS_UNMARKED, False)

    def before_step_begins(self) -> None:
        if self._participant.has_ever_begun:
            return
        if self.may_catch_up:
            self._allow_learners()
        session = self._participant.session
        if session.runtime.has_lighthouse and self._loop.has_joined_unmarked:
            session.stepper.serve_early_passes()
        self._does_job_join_unmarked = self._loop.has_joined_unmarked
        # `prepare` searches for the schedulers, which is slow. No other group waits for this one
        # yet.
        for optimizer in self._live_state.registry.wrapped_optimizers.values():
            optimizer.prepare()

    def _allow_learners(self) -> None:
        from everstep.replica_groups.engine.joining.catching_up import CatchUp
        from everstep.replica_groups.engine.step.catch_up_hooks import CatchUpHooks

        session = self._participant.session
        runtime, recovery = session.runtime, session.recovery
        catch_up = CatchUp(
            runtime, self._live_state, self._comparison, recovery.fetches, recovery.first_weights
        )
        recovery.held.learner = catch_up
        session.stepper.use_for_learners(CatchUpHooks(runtime, recovery, catch_up, self._mode))
