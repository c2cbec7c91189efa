"""The training thread's part in rescues (rescue.py), as the Engine and the ScriptLoop call it.

It notes where the script's state is that of a committed step, lets the rescue thread in, and says
which of the script's exceptions deserve a rescue. Without a Checkpointer it does nothing.
"""

from collections.abc import Callable

from everstep.collectives.torch_private.loader_errors import QuietWorkerDeaths, is_from_data_loader
from everstep.engine.divergence.comparison import Comparison
from everstep.engine.member.main_rank import MainRank
from everstep.engine.member.rescue_need import RescueNeed
from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.rescue.committed_state import WEIGHTS_CHANGED, CommittedState
from everstep.engine.rescue.rescue import Rescue
from everstep.engine.state.live_state import LiveState
from everstep.engine.state.wrapped_modules import WrappedModules
from everstep.errors import EverstepError


class Rescuing:
    """Lives as long as the Engine. Rescues are possible from `start` to `close`."""

    def __init__(
        self, live_state: LiveState, comparison: Comparison, poll_signals: Callable[[], None]
    ) -> None:
        self._poll_signals = poll_signals
        self._live_state = live_state
        self.state = CommittedState(live_state, comparison)
        self._worker_deaths = QuietWorkerDeaths()
        # Both are None unless rescues are possible.
        self._runtime: MemberRuntime | None = None
        self._rescue: Rescue | None = None
        # The latest exception that a sampler or loader of ours has met while it drew a batch.
        self.error_of_draw: BaseException | None = None

    def start(self, runtime: MemberRuntime, main_rank: MainRank, modules: WrappedModules) -> None:
        rescuer = self._live_state.checkpoints.rescuer
        if rescuer is not None:
            need = RescueNeed(runtime, main_rank)
            self._runtime = runtime
            self._rescue = Rescue(runtime, need, self.state, modules, rescuer, self._poll_signals)
            self._rescue.start()

    def between_steps(self) -> None:
        """Note the state, if this is the first place since a commit or a load where it is complete.

        Call this wherever a periodic checkpoint could be taken.
        """
        if self._runtime is None or self.state.step is not None:
            return
        self._worker_deaths.install()
        step = self._runtime.view().step
        # A joiner's script may have yet to register some parts of the state that it has received.
        if step >= 0 and not self._live_state.expects_more_parts:
            self.state.note(step)

    @property
    def waits(self) -> bool:
        """Whether the rescue thread waits for `give_way`."""
        return self._runtime is not None and self._runtime.parking.is_held

    def give_way(self) -> None:
        """Stand still while the rescue thread copies the state, if it wants to."""
        if self._runtime is not None:
            self._runtime.parking.stop_if_held()

    @property
    def has_left_with_changed_weights(self) -> bool:
        """Whether the group has left the job, and its weights are not those of the last step."""
        if self._runtime is None or not self._runtime.view().has_left:
            return False
        return self.state.obstacle() == WEIGHTS_CHANGED

    def script_ends(self, error: BaseException | None) -> None:
        """Complete a rescue that is under way, or make one if `error` calls for that."""
        if self._rescue is not None:
            self._rescue.finish(is_failing=self._deserves_rescue(error))

    def _deserves_rescue(self, error: BaseException | None) -> bool:
        """Return whether the script ends early for a reason that says nothing against its weights.

        The script's own exceptions do not count. It may have found that the training has diverged,
        and a resume must then be able to go back to an earlier checkpoint.
        """
        assert self._runtime is not None
        view = self._runtime.view()
        if error is None or isinstance(error, SystemExit):
            # A group that has left without a vote does not know whether the writer of the last
            # checkpoint still lives (last_checkpoint.py).
            return view.has_left and view.is_frozen
        if isinstance(error, EverstepError):
            return False
        is_of_loader = error is self.error_of_draw or is_from_data_loader(error)
        return is_of_loader or isinstance(error, KeyboardInterrupt)

    def close(self) -> None:
        if self._rescue is not None:
            self._rescue.close()
        self._worker_deaths.remove()
        self._runtime = None
        self._rescue = None
        self.error_of_draw = None
