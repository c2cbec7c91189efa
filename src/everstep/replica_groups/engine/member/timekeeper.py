"""Passes each change of the training thread's activity on to the two parts that track time:

    Timekeeper --> Stopwatch (core/member/stopwatch.py) --> heartbeats, metrics, the goodput
               --> Phases (phases.py) --> the rank monitor

The Stopwatch adds up the time in its accounts, and everything in this process reads the times from
it. The rank monitor, which detects hangs, runs in another process and cannot read the Stopwatch. So
the Timekeeper also writes each change to the monitor's shared memory.
"""

import contextlib
import time
from collections.abc import Iterator

from everstep.core.ledger import Spent
from everstep.core.member.moves import Move
from everstep.core.member.replica_state import ReplicaState
from everstep.core.messages import Activity
from everstep.errors import StepInterrupted
from everstep.monitor import debugger, saves
from everstep.replica_groups.engine.member.phases import REDUCTION, VOTE, Phases
from everstep.replica_groups.engine.member.trainer_timeout import TrainerTimeout


class Timekeeper:
    """Tracks the time from a Manager's start to its end. The training thread reports to it."""

    def __init__(self, replica: ReplicaState) -> None:
        self._replica = replica
        self.stopwatch = replica.stopwatch
        self._phases = Phases()
        self._trainer_timeout: TrainerTimeout | None = None

    def allow_outside_steps(self, timeout_s: float) -> None:
        """Let the script keep the others waiting for this long while it is in no training step."""
        self._trainer_timeout = TrainerTimeout(self._replica, timeout_s)

    def begin(self) -> None:
        self.stopwatch.ledger.begin(time.monotonic())
        debugger.pause_timeouts_in_pdb()
        debugger.section_openers.append(self._not_stuck)

    def end(self) -> None:
        debugger.section_openers.remove(self._not_stuck)
        self._phases.end()

    def spent(self) -> Spent:
        """Return the time on each account since `begin`. Any thread may call this."""
        return self.stopwatch.ledger.spent(time.monotonic())

    # ---- what the engine does

    def mark(self, activity: Activity) -> None:
        """Note that the thread begins another activity, such as COMPUTING or WAITING.

        The activity says what the thread does now. Heartbeats and the rank monitor report it.
        """
        self.stopwatch.mark(activity, time.monotonic())
        self._phases.mark(activity)

    def choose_account(self, move: Move) -> None:
        """Choose the account to which the time from now on is added.

        The account follows from `move`: what the member's state machine tells the thread to do
        next, such as a reduction or a recovery. Call this under `MemberRuntime.changed`, that
        machine's lock.
        """
        self._replica.choose_account(move, time.monotonic())

    def note_failure(self) -> None:
        """Note that a collective has failed, so that the wait for it does not count as training."""
        # A joiner's time counts as recovering, also if its fetch fails.
        if self._replica.holds_state:
            self.stopwatch.note_failure(time.monotonic())

    def wait_for_reduction(self) -> None:
        """Note that the thread, already marked as WAITING, now waits in a reduction."""
        self._phases.enter(REDUCTION)

    def wait_for_vote(self) -> None:
        """Note that the thread, already marked as WAITING, now waits in the vote."""
        self._phases.enter(VOTE)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark the thread as WAITING during the block, and afterwards as it was before.

        If a collective fails, the thread stays WAITING. That wait is the time in which the failure
        went undetected (`Stopwatch.note_failure`).
        """
        before, _ = self.stopwatch.doing
        if before is Activity.WAITING:
            yield
            return
        self.mark(Activity.WAITING)
        try:
            yield
        except StepInterrupted:
            raise
        except BaseException:
            self.mark(before)
            raise
        self.mark(before)

    def step_ended(self) -> None:
        self._phases.step_ended()
        self.stopwatch.step_ended()
        if self._trainer_timeout is not None:
            self._trainer_timeout.step_ended()

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """Suspend the hang timeouts of the lighthouse and the rank monitor during the block.

        This is for blocks that copy, send or save the state.
        """
        with saves.not_a_hang(), self._not_stuck(name):
            yield

    @contextlib.contextmanager
    def _not_stuck(self, name: str) -> Iterator[None]:
        """Keep the lighthouse from treating this member as stuck while the block runs."""
        self.stopwatch.open_section(name, time.monotonic())
        try:
            yield
        finally:
            self.stopwatch.close_section(time.monotonic())

    # ---- what the script does

    @contextlib.contextmanager
    def script_section(self, name: str) -> Iterator[None]:
        """Let only the rank monitor time the block, by its name. `Manager.section` uses this."""
        with self._phases.section(name), self._not_stuck(name):
            yield

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Count the block's time as the script's wait for a batch of data."""
        self.stopwatch.load(time.monotonic(), is_over=False)
        if self._trainer_timeout is not None:
            self._trainer_timeout.enter_step()
        try:
            yield
        finally:
            self.stopwatch.load(time.monotonic(), is_over=True)
            if self._trainer_timeout is not None:
                self._trainer_timeout.leave_step()

    def note_forward(self) -> None:
        """Note that a forward pass in training mode begins."""
        self.stopwatch.train(time.monotonic())
        if self._trainer_timeout is not None:
            self._trainer_timeout.enter_step()

    def note_evaluation(self) -> None:
        """Note that a forward pass in eval mode begins. Any thread may call this."""
        self.stopwatch.evaluate(time.monotonic())
        self._phases.evaluate()
        if self._trainer_timeout is not None:
            self._trainer_timeout.leave_step()
