"""The training thread's part in emergency saves. It listens once the script has a Checkpointer.

An *emergency save* writes an unplanned checkpoint of the last committed step, usually in the middle
of the next one. It is possible only from `_state.note()`, which takes a fingerprint of the weights
between two steps, to `_state.forget()`, when the script begins to update its state. This listener
makes those two calls, and says which of the script's exceptions call for such a save.
"""

from collections.abc import Callable

from everstep.core.loop.machine import LoopMachine
from everstep.errors import EverstepError
from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.loop.listeners import DecidedStep, Listener
from everstep.replica_groups.engine.member.emergency_save_need import EmergencySaveNeed
from everstep.replica_groups.engine.member.main_rank import MainRank
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.saving.committed_state import WEIGHTS_CHANGED, CommittedState
from everstep.replica_groups.engine.saving.emergency_saver import EmergencySaver
from everstep.replica_groups.engine.state.live_state import EmergencySaveWriter, LiveState
from everstep.replica_groups.engine.state.registry import Save
from everstep.replica_groups.engine.state.wrapped_modules import WrappedModules
from everstep.torch_private.loader_errors import QuietWorkerDeaths, is_from_data_loader


class EmergencySaveListener(Listener):
    """Allows emergency saves from `start` to `close`. A restarted Manager gets a new one."""

    def __init__(
        self,
        runtime: MemberRuntime,
        live_state: LiveState,
        comparison: Comparison,
        loop: LoopMachine,
    ) -> None:
        self._runtime = runtime
        self._live_state = live_state
        self._loop = loop
        self._state = CommittedState(live_state, comparison)
        self._worker_deaths = QuietWorkerDeaths()
        self._saver: EmergencySaver | None = None
        # The latest exception that a sampler or loader of ours has met while it drew a batch.
        self._error_of_draw: BaseException | None = None

    def start(
        self,
        writer: EmergencySaveWriter,
        main_rank: MainRank,
        modules: WrappedModules,
        poll_signals: Callable[[], None],
    ) -> None:
        need = EmergencySaveNeed(self._runtime, main_rank)
        self._saver = EmergencySaver(
            self._runtime, need, self._state, modules, writer, self._loop, poll_signals
        )
        self._saver.start()

    def committed_state(self) -> Save | None:
        """Return a function that reads the last committed step's state, if that was noted."""
        return None if self._state.step is None else self._state.read

    def between_steps(self) -> None:
        """Note the state, if this is the first such place since a commit or a load."""
        if self._state.step is not None:
            return
        self._worker_deaths.install()
        step = self._runtime.view().step
        # A joiner's script may have yet to register some parts of the state that it has received.
        if step >= 0 and not self._live_state.expects_more_parts:
            self._state.note(step)

    def before_step_begins(self) -> None:
        # If the group has left the job while its script has swapped in other weights, the script
        # finishes its iteration. That restores the weights for the last save.
        if self._runtime.view().has_left and self._state.obstacle() == WEIGHTS_CHANGED:
            self._loop.note_evicted_between_steps()

    def step_decided(self, step: DecidedStep) -> None:
        # The script proceeds to update its weights, or to its own code at the end of an iteration.
        if step.result.committed or (not step.is_skipped and self._loop.may_end_iteration):
            self._state.forget()

    def loading_fails(self, error: Exception) -> None:
        self._error_of_draw = error

    def batches_end(self) -> None:
        # A resume can return to the code after an epoch's batches only within one of our loops.
        if self._loop.is_resumable:
            # The script may proceed to swap in other weights.
            self.between_steps()
        else:
            self._state.forget()

    def script_ends(self, error: BaseException | None) -> None:
        """Complete an emergency save that is under way, or make one if `error` calls for it."""
        if self._saver is not None:
            self._saver.finish(is_failing=self._needs_emergency_save(error))

    def _needs_emergency_save(self, error: BaseException | None) -> bool:
        """Return whether the script ends early for a reason that says nothing against its weights.

        The script's own exceptions do not count. It may have found that the training has diverged,
        and a resume must then be able to go back to an earlier checkpoint.
        """
        view = self._runtime.view()
        if error is None or isinstance(error, SystemExit):
            # If it is frozen, the group has left during a failure round, without a vote. It does
            # not know whether the writer of the last checkpoint still lives (last_checkpoint.py).
            return view.has_left and view.is_frozen
        if isinstance(error, EverstepError):
            return False
        is_of_loader = error is self._error_of_draw or is_from_data_loader(error)
        return is_of_loader or isinstance(error, KeyboardInterrupt)

    def close(self) -> None:
        self._state.forget()
        if self._saver is not None:
            self._saver.close()
        self._worker_deaths.remove()
