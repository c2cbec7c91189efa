"""Saves the last committed step when the job's state is in danger.

A group that holds the newest state saves it in three cases (emergency_save_need.py):

- It has been stalled for a while, for want of a lighthouse or of other groups.
- It is asked to leave, as by SIGTERM, and no other holder is known to stay.
- It is about to fail, and may be the last holder. Either its agent is going to kill a rank that
  hangs (monitor/saves.py), or an exception from outside the script's own code ends it.

The training thread may be anywhere by then, so a thread of its own does the work, in these steps:

1. The ranks of the group agree to begin. Any of them may propose that, and rank 0 (the leader)
   decides.
2. Each rank pauses (*holds*) its training thread (parking.py), and checks that it has the state of
   the last committed step (committed_state.py).
3. The leader makes sure that no other group saves that step. A thousand may stall together.
4. Each rank copies its state, lets the training thread continue, and writes the copy.
"""

import contextlib
import enum
import logging
import threading
import time
from collections.abc import Callable

import msgspec

from everstep.core.loop.machine import LoopMachine
from everstep.errors import EverstepError
from everstep.monitor import agent_notes, saves
from everstep.replica_groups.engine.member.emergency_save_need import STALL_S, EmergencySaveNeed
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.saving.committed_state import BETWEEN_STEPS, CommittedState
from everstep.replica_groups.engine.saving.rank_channel import EmergencySaveChannel
from everstep.replica_groups.engine.state.live_state import Election, EmergencySaveWriter
from everstep.replica_groups.engine.state.wrapped_modules import WrappedModules

# The thread looks this often whether an emergency save is needed.
POLL_S = 0.25
# The training thread has this long to come to a place where it pauses.
PARKING_S = 2.0
_FINISH_POLL_S = 0.01
# The agent is asked for this long to start an emergency save, and for this long to copy the state
# into host memory. That is enough for 100 GB on each rank.
BEGINNING_S = 20.0
COPYING_S = 120.0
# If the training thread of a group that must leave does not come to rest within this time, it is
# treated as if it hung. A scheduler often allows only 30 s, however long the steps are.
# With a short `drain_grace_s`, half of that is the limit.
LEAVING_PATIENCE_S = 10.0

log = logging.getLogger("everstep")


class _Cause(enum.Enum):
    """Why a group makes an emergency save. The value goes into the log."""

    NONE = ""
    STALL = f"this group has not been able to train for {STALL_S:g} s"
    LEAVING = "this group must leave, and may be the last that has the state"
    FAILING = "this group is about to end, and may be the last that has the state"


class _Readiness(msgspec.Struct, frozen=True):
    """What one rank has found while it holds its training thread."""

    # The thread has paused where the state may be read, or the group is failing and cannot wait for
    # that.
    is_at_rest: bool
    step: int | None = None
    # Why this rank cannot save the committed state, or "" if it can.
    obstacle: str = ""


class EmergencySaver:
    """One rank's emergency save thread, from `start` to `close`. All ranks of a group need one."""

    def __init__(
        self,
        runtime: MemberRuntime,
        need: EmergencySaveNeed,
        state: CommittedState,
        modules: WrappedModules,
        writer: EmergencySaveWriter,
        loop: LoopMachine,
        poll_signals: Callable[[], None],
    ) -> None:
        self._runtime = runtime
        self._need = need
        self._state = state
        self._modules = modules
        self._writer = writer
        self._loop = loop
        # This acts on a SIGTERM whose handler has not run, because the main thread is in torch.
        self._poll_signals = poll_signals
        self._is_leader = runtime.group_rank == 0
        self._ranks = EmergencySaveChannel(runtime)
        self._thread = threading.Thread(
            target=self._run, name="everstep-emergency-save", daemon=True
        )
        # The thread holds this lock while it looks for a cause, and during a save.
        self._at_work = threading.Lock()
        self._is_closed = threading.Event()
        # The training thread sets these two in `finish`. The save thread clears the second.
        self._has_script_ended = False
        self._is_failing = False

        # The newest step that an emergency save has found or put on the storage.
        self._saved_step: int | None = None
        # A group that stalls tries again from this time on.
        self._retry_at = 0.0
        # A group that leaves needs one emergency save, although it may train on for a while.
        self._has_saved_for_leaving = False
        # When the group first wanted that save.
        self._leaving_since: float | None = None
        self._logged_obstacle = ""

    # ---- the training thread

    def start(self) -> None:
        saves.offer()
        self._thread.start()

    def finish(self, *, is_failing: bool) -> None:
        """Wait until a save that is under way has ended, since the script's training is over.

        With `is_failing`, save the state first if this group may be the last holder.
        """
        self._is_failing = is_failing
        self._has_script_ended = True
        with self._runtime.timekeeper.waiting(), self._runtime.parking:
            while self._thread.is_alive() and (self._is_failing or self._at_work.locked()):
                time.sleep(_FINISH_POLL_S)
        step = self._state.step
        if step is not None and step == self._saved_step and self._runtime.view().is_departing:
            agent_notes.note_saved(step)

    def close(self) -> None:
        """End the thread. Until now it has answered ranks whose scripts were still running."""
        self._is_closed.set()
        self._ranks.shut_down()
        saves.withdraw()
        self._thread.join(PARKING_S)

    # ---- the emergency save thread

    def _run(self) -> None:
        try:
            with contextlib.closing(self._ranks):
                self._ranks.connect()
                while not self._is_closed.wait(POLL_S):
                    self._poll_signals()
                    with self._at_work:
                        self._save_if_needed()
        except EverstepError as error:
            # The group has failed or ended, which the training thread reports.
            log.debug("no more emergency saves: %s", error)
        finally:
            saves.withdraw()

    def _save_if_needed(self) -> None:
        is_asked_by_script = self._is_failing
        is_asked_by_agent = saves.is_asked()
        is_failing = is_asked_by_script or is_asked_by_agent
        is_proposed = self._ranks.is_awaited()
        cause = _Cause.NONE
        if self._is_leader:
            # A follower proposes an emergency save only if it is failing.
            cause = self._decide(is_failing=is_failing or is_proposed)
        if is_failing or is_proposed or cause is not _Cause.NONE:
            cause = self._ranks.take_leaders(cause, _Cause)
            if cause is not _Cause.NONE:
                self._save_in_emergency(cause)
        if is_asked_by_script:
            self._is_failing = False
        if is_asked_by_agent:
            saves.withdraw()

    def _decide(self, *, is_failing: bool) -> _Cause:
        """Return whether and why the group saves its state now. Only the leader calls this."""
        if is_failing:
            saves.ask_for_time(BEGINNING_S)
        cause = self._find_cause(is_failing=is_failing)
        if cause is not _Cause.NONE:
            # Two copies of the state might not fit into memory, and would share the bandwidth.
            self._writer.wait_for_save()
            if self._may_ask_for_time(cause):
                saves.ask_for_time(BEGINNING_S)
        return cause

    def _may_ask_for_time(self, cause: _Cause) -> bool:
        """Return whether to put off the agent's kill. Tries that fail must not do so for ever."""
        return cause is _Cause.FAILING or (cause is _Cause.LEAVING and not self._is_patience_over)

    @property
    def _is_patience_over(self) -> bool:
        """Whether a leaving group has waited long enough for its training thread to pause."""
        since = self._leaving_since
        patience_s = min(LEAVING_PATIENCE_S, self._runtime.view().config.drain_grace_s / 2)
        return since is not None and time.monotonic() >= since + patience_s

    def _find_cause(self, *, is_failing: bool) -> _Cause:
        if self._saved_step is not None and self._saved_step == self._state.step:
            return _Cause.NONE
        if is_failing:
            return _Cause.FAILING if self._need.may_fail_last() else _Cause.NONE
        if self._has_script_ended:
            return _Cause.NONE
        if not self._has_saved_for_leaving and self._need.may_leave_last():
            if self._leaving_since is None:
                self._leaving_since = time.monotonic()
            # A script that is between two steps may yet begin the next, so those tries continue.
            if self._is_patience_over and self._state.step is not None:
                self._has_saved_for_leaving = True
                return _Cause.FAILING
            return _Cause.LEAVING
        if time.monotonic() >= self._retry_at and self._need.has_stalled():
            self._retry_at = time.monotonic() + STALL_S
            return _Cause.STALL
        return _Cause.NONE

    def _save_in_emergency(self, cause: _Cause) -> None:
        """Save the last committed step, together with the group's other ranks, if possible."""
        with self._runtime.parking.holding():
            step = self._agree_on_step(cause)
            if step is None:
                return
            self._has_saved_for_leaving |= cause is _Cause.LEAVING
            # WON means that this group saves the step, and SAVED that its checkpoint exists
            # already. BUSY means that another group is saving it, or that the storage does not
            # answer.
            election = Election.BUSY
            if self._is_leader:
                election = self._writer.elect(step, self._need.position)
            election = self._ranks.take_leaders(election, Election)
            if election is Election.WON:
                self._say(f"saving step {step}: {cause.value}")
                saves.ask_for_time(COPYING_S)
                self._writer.begin_rescue(step, self._state.reading())
        if election is Election.BUSY:
            return
        is_saved = election is Election.SAVED or self._writer.wait_for_save()
        # Only the leader knows whether the checkpoint is complete.
        is_saved = self._ranks.take_leaders(is_saved, bool)
        self._writer.end_rescue(step, is_saved=is_saved)
        if is_saved:
            self._saved_step = step
            # Usually the next commit reports a checkpoint to the job's status, but none may come
            # for hours.
            self._runtime.status.note_saved(time.monotonic())
        if is_saved and election is Election.WON:
            self._say(f"saved step {step}")

    def _agree_on_step(self, cause: _Cause) -> int | None:
        """Return the step whose state all ranks have at hand, or None if there is none."""
        ranks = self._ranks.gather(self._readiness(cause), _Readiness)
        if not all(rank.is_at_rest for rank in ranks):
            # The next try follows at once, and may find the threads at rest.
            self._retry_at = 0.0
            return None
        obstacle = next((rank.obstacle for rank in ranks if rank.obstacle), "")
        if obstacle and obstacle != self._logged_obstacle:
            self._say(f"the last committed step cannot be saved now: {obstacle}")
        self._logged_obstacle = obstacle
        # While a vote ends, some ranks may have moved on to the next step already.
        are_at_one_step = len({rank.step for rank in ranks}) == 1
        return ranks[0].step if are_at_one_step and not obstacle else None

    def _readiness(self, cause: _Cause) -> _Readiness:
        """Wait for the training thread, which is held, to pause. Then look at its state."""
        # The thread is *parked* while it waits within Everstep, and touches no state. That is not
        # enough in FSDP's backward pass, where `state_dict()` would free weights still in use.
        is_parked = self._runtime.parking.wait_until_parked(PARKING_S)
        is_at_rest = is_parked and not self._modules.is_within_sharded_pass
        # A thread that hangs never comes to rest. It cannot commit a step while it is held.
        if not is_at_rest and cause is not _Cause.FAILING:
            return _Readiness(is_at_rest=False)
        # Between two epochs, only a call of ours tells which of the script's lines have run.
        is_in_own_lines = not is_parked or self._has_script_ended
        is_place_unknown = is_in_own_lines and self._loop.is_between_epochs
        obstacle = BETWEEN_STEPS if is_place_unknown else self._state.obstacle()
        return _Readiness(is_at_rest=True, step=self._state.step, obstacle=obstacle)

    def _say(self, text: str) -> None:
        """Log as a warning, so that the line shows even if the script sets up no logging."""
        if self._is_leader:
            self._runtime.log.warning("%s", text)
