"""Keeps track of whether this rank's tensors really hold the job's training state.

The member's machine (core/member/replica.py) makes this group's *claim*, which tells a new quorum
what state the group has. The machine sees no tensors, so HeldState checks the claim.

A rank gets the job's state in one of two ways. It fetches the state from another group
(fetching.py), or it begins a history. If that begins from a checkpoint, the checkpoint is read
here, when the rank enters its quorum (recovering.py).

No history may begin with a torn state. The state is torn once a transfer from another group has
begun to overwrite this rank's tensors. A learner's state is torn too, since it is not yet proven to
equal the job's. A state stays torn until it is known to be the job's, or a checkpoint replaces it.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from everstep.core.member.moves import Recover
from everstep.core.messages import Activity
from everstep.core.types import Lineage
from everstep.errors import RecoveryFailed
from everstep.replica_groups.engine.joining.first_weights import FirstWeights
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.recovery.transport import Peer


class OwnStart(NamedTuple):
    """The state with which this group would begin a history.

    With `needs_initial_donor`, the history cannot begin from this group's state, and the group has
    to fetch another's. An example is a script that loads its pretrained weights on rank 0 only.
    """

    step: int
    needs_initial_donor: bool


class KeptStart(NamedTuple):
    """The final state of a job that only reruns the code after the loop (after_loop.py)."""

    step: int
    # This returns the state. It is None in the groups that have to fetch it.
    read: Callable[[], dict[str, object]] | None


class Learner(Protocol):
    """Fetches the state bit by bit. catching_up.py has the only implementation."""

    has_written: bool

    def enter(self, move: Recover, donor: Peer, key: str) -> tuple[dict[str, object], str]: ...

    def note_state_held(self) -> None: ...


class HeldState:
    """What is known about the state in this rank's tensors. Only the training thread changes it."""

    def __init__(
        self, runtime: MemberRuntime, state: LiveState, first_weights: FirstWeights
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._first_weights = first_weights
        # This is None unless this process may catch up.
        self.learner: Learner | None = None
        # Whoever writes unproven values into the tensors sets this. Only this class clears it.
        self.is_torn = False
        # The machine's `evictions` goes up whenever the group loses its state. This is its value
        # when this rank last got a state, or None if this rank has never got one.
        self._evictions_at_load: int | None = None
        # The step of the state that the script has made, or loaded by itself.
        self.scripts_step = runtime.view().config.start_step
        # This says whether that state may lack something that rank 0 alone has loaded.
        self.may_lack_rank_zeros_state: Callable[[], bool] = lambda: False
        # This raises if no history may begin at step 0 with the script's own state.
        self.check_start_at_zero: Callable[[], None] = lambda: None
        # The state to begin with, if the job only reruns the code after its loop.
        self.kept: KeptStart | None = None
        # The step of the checkpoint that was read, until `confirm_start_step` has confirmed it.
        self._checkpoint_step: int | None = None

    def own_start(self) -> OwnStart:
        """Return the step at which this group would begin a history, and if it needs a donor.

        With a Checkpointer's checkpoint it needs none, since that is the same for all groups.
        """
        if self.kept is not None:
            return OwnStart(self.kept.step, needs_initial_donor=self.kept.read is None)
        newest = self._state.checkpoints.newest()
        if newest is not None:
            return OwnStart(newest, needs_initial_donor=False)
        is_copied = self._runtime.view().config.init_sync
        return OwnStart(self.scripts_step, is_copied and self.may_lack_rank_zeros_state())

    def note_whole(self) -> None:
        """Note that this rank holds the job's state now, which has come from another group."""
        self.is_torn = False
        self._evictions_at_load = self._runtime.view().evictions
        self._checkpoint_step = None
        self._tell_fetches()

    def _tell_fetches(self) -> None:
        self._first_weights.note_state_held()
        if self.learner is not None:
            self.learner.note_state_held()

    def ensure(self, lineage: Lineage) -> None:
        """Make sure that this rank holds the state that its machine claims.

        A group that begins a history reads the checkpoint here. Raises RecoveryFailed if the state
        cannot be had, and ConfigError if the checkpoint does not fit this script.
        """
        evictions = self._runtime.view().evictions
        # Before this group joined, it may have fetched weights from the running job straight into
        # its tensors (first_weights.py).
        self.is_torn |= self._first_weights.has_written
        holds_state = self._evictions_at_load == evictions
        if not holds_state:
            # The machine claims a state that this rank has not loaded, so a history begins here.
            self._checkpoint_step = None
            with self._runtime.timekeeper.section("checkpoint"):
                self._read_checkpoint(lineage)
            # To read a checkpoint the ranks exchange values, which leaves this thread marked as
            # COMPUTING. Undo that, since the thread proceeds to wait for the other members.
            self._runtime.timekeeper.mark(Activity.WAITING)
        self._evictions_at_load = evictions
        if self.is_torn:
            raise RecoveryFailed(
                "the job was about to restart from this process's weights, but an unfinished "
                "transfer of live state has overwritten some of them: restart this replica group"
            )
        self._tell_fetches()

    def _read_checkpoint(self, lineage: Lineage) -> None:
        # A checkpoint must exist if the history begins at another step than the script's own state.
        is_expected = lineage.step != self.scripts_step and self.kept is None
        # `save` writes nothing. It returns the script's state, which the checkpoint has to fit.
        read = self._state.checkpoints.begin_history(
            lineage, self._state.save, is_expected=is_expected
        )
        if read is not None:
            self._checkpoint_step, state = read
            # `state` is None if `checkpoints` has already loaded it in place.
            if state is not None:
                self._state.load(state, is_from_checkpoint=True)
            self._state.checkpoints.checkpoint_loaded()
            self.is_torn = False
        elif is_expected:
            # The job's only checkpoints were skipped.
            self._checkpoint_step = self.scripts_step
        if self.kept is not None and self.kept.read is not None:
            # The Checkpointer has now taken its directory over, but its checkpoint may be older.
            self._state.load(self.kept.read(), is_from_checkpoint=True)
            self._checkpoint_step = None
            self.is_torn = False
        elif read is None and self.scripts_step == 0:
            self.check_start_at_zero()

    def confirm_start_step(self, lineage: Lineage) -> bool:
        """Return whether `lineage` is at the loaded checkpoint's step. If not, tell the machine.

        Suppose that the history was to begin at step 200, but that checkpoint is damaged, and the
        one of step 100 was read. Then this tells the machine "100", and returns False. The
        machine's next claim is for step 100.

        Only the leader tells the machine, so a follower always gets True.
        """
        runtime = self._runtime
        step = self._checkpoint_step
        if step is None or step == lineage.step or runtime.group_rank > 0:
            self._checkpoint_step = None
            return True
        # This does nothing during a failure round. So `_checkpoint_step` is kept for a later call.
        runtime.correct_start_step(lineage, step)
        return False
