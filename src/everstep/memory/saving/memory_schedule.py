"""Decides after which step the ranks save their next in-memory checkpoint, or stop.

They must all save after the same step, without asking each other at each step. So when a save is
wanted, their background threads pick a step that no rank has passed yet. A step of `keep_every` is
known in advance, and the training waits there until it is saved.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable

from everstep.core.memory import interval
from everstep.core.memory.interval import SaveCost
from everstep.core.memory.uptime import Uptime
from everstep.memory.nodes.peers import Peers

# Short steps may reach the next save before the previous one is complete. If saves take less than
# this, the training waits for that. Otherwise the next save comes later.
QUICK_SAVE_S = 1.0
# The agreement takes one small message through the tree of ranks. The training waits for it at most
# this long, since another rank may hold its GIL while it waits for this one in a collective. If
# this rank then saves after a later step than the others, that save is discarded.
AGREEMENT_TIMEOUT_S = 5.0


class MemorySchedule:
    """One rank's view of the steps at which the next save and a stop are due.

    The training thread calls `is_due`, `take_check` and `note_save`, and reads `stop_step`. Both
    threads call `end`. The background thread calls the other methods.
    """

    def __init__(
        self,
        every_steps: int | None,
        *,
        keep_every: int | None = None,
        resumed_at: int = 0,
        reached: int = 0,
        check_step: float = math.inf,
        uptime: Uptime | None = None,
    ) -> None:
        # The job had run for this long when this training began.
        self._uptime = uptime or Uptime()
        self._began_at = time.monotonic()
        self._every_steps = every_steps
        self._keep_every = keep_every
        # The steps that a restart repeats, up to `reached`, are not saved again. So a script that
        # fails at the same step again does so before a newer checkpoint exists.
        self._earliest_step = self._step_after(max(resumed_at, reached))
        self._earliest_time = 0.0
        self._agreed: float = 0
        self._costs: list[SaveCost] = []
        self._has_reported_cost = False
        # The remaining fields are written under this condition. Some are read without it.
        self._changed = threading.Condition()
        self._is_over = False
        # The first save only measures the state, as soon as the optimizer has created its own.
        self._due: float = resumed_at or 1
        # After this step all ranks save and exit.
        self.stop_step: float = math.inf
        # After this step all ranks check their weights together (joint_check.py).
        self._check_step = check_step
        # The latest step that this rank's training thread has completed.
        self._passed = resumed_at
        self._passed_at = time.monotonic()
        # How long the latest step has taken.
        self.step_s = 0.0
        # At this step the training waits, up to the deadline, to learn whether a save is due.
        self._wanted: float = math.inf
        self._deadline = 0.0
        self._saved_at = 0.0
        self._are_saves_quick = True
        # The first save at or after this step is kept. None means that no step is known yet.
        self._next_kept = self._kept_after(resumed_at) if resumed_at else None
        # The training has stopped waiting for the save of this step.
        self._abandoned: float | None = None
        # The training waits until the kept step may be saved.
        self.awaits_kept = False

    @property
    def is_idle(self) -> bool:
        """Whether the latest save is complete, and the next one is agreed on or will never come."""
        return min(self._due, self.stop_step) < math.inf or self._is_over

    def is_due(self, step: int) -> bool:
        """Note that `step` is complete, and return whether to save now.

        While the ranks agree on a step, this may wait for up to AGREEMENT_TIMEOUT_S.
        """
        with self._changed:
            while step >= self._wanted and not self._is_over and time.monotonic() < self._deadline:
                self._changed.wait(self._deadline - time.monotonic())
            if step > self._passed:
                self.step_s = time.monotonic() - self._passed_at
                self._passed_at = time.monotonic()
            self._passed = step
            if self._next_kept is None:
                self._next_kept = self._kept_after(step - 1)
            is_due = step >= min(self._due, self.stop_step) or self.must_wait_for_kept(step)
            return is_due and not self._is_over

    def take_check(self, step: int) -> bool:
        """Return True, once, if a joint check is due. Call this after `is_due`."""
        if step < self._check_step:
            return False
        self._check_step = math.inf
        return True

    def is_kept(self, step: int) -> bool:
        """Return whether a save at this step is the one that `keep_every` asks for."""
        return self._next_kept is not None and step >= self._next_kept

    def must_wait_for_kept(self, step: int) -> bool:
        return self.is_kept(step) and self._abandoned != self._next_kept

    def wait_for_kept(self, step: int, waits: Iterable[float], wake: Callable[[], None]) -> bool:
        """Return True once this kept step may be copied, and False if it needs no further copy.

        `waits` has the seconds to wait, in pieces. `wake` has the background thread look at
        `awaits_kept`.
        """

        def is_decided() -> bool:
            return self._is_over or not self.is_kept(step) or self._due <= step

        with self._changed:
            self.awaits_kept = True
            wake()
            if not any(self._changed.wait_for(is_decided, it) for it in waits):
                self._abandoned = self._next_kept
            self.awaits_kept = False
            return self.must_wait_for_kept(step) and not self._is_over

    def note_kept(self, step: int) -> None:
        with self._changed:
            self._next_kept = self._kept_after(step)
            self._changed.notify()

    def note_save(self, step: int, *, is_copied: bool) -> None:
        """Note a save. If the next step to save is predictable, have `is_due` wait there briefly.

        `is_copied` is False if the save has only measured the state's size, as the first one does.
        The real save should then follow as soon as possible.
        """
        with self._changed:
            self._due = math.inf
            self._passed = step
            self._saved_at = time.monotonic()
            if self._wanted < math.inf:
                # An agreement is under way, whose proposal still holds.
                return
            self._deadline = self._saved_at + QUICK_SAVE_S
            if not is_copied:
                self._wanted = max(step + 1, self._earliest_step)
            elif self._every_steps and self._are_saves_quick:
                self._wanted = self._step_after(step)

    def note_cost(self, step: int, cost: SaveCost) -> str:
        """Begin the interval that follows the save of this step. Return anything to report."""
        with self._changed:
            self._are_saves_quick = time.monotonic() < self._saved_at + QUICK_SAVE_S
            self._earliest_step = self._step_after(step)
        if self._every_steps is not None:
            return ""
        self._costs = [*self._costs, cost][-interval.SAVES_COMPARED :]
        typical = interval.typical(self._costs)
        between_failures_s = self._uptime.between_failures_s(time.monotonic() - self._began_at)
        self._earliest_time = self._saved_at + interval.interval_s(typical, between_failures_s)
        if self._has_reported_cost or len(self._costs) == 1:
            return ""
        text = interval.about_high_cost(typical)
        self._has_reported_cost = bool(text)
        return text

    def remaining_s(self) -> float:
        """Return how much is left of the interval."""
        return self._earliest_time - time.monotonic()

    def is_overdue(self) -> bool:
        """Return whether the repeated steps have put off the first checkpoint for too long."""
        is_first = self._every_steps is None and not self._costs
        return is_first and time.monotonic() > self._saved_at + interval.INTERVAL_MAX_S

    def agree_on_save(self, peers: Peers) -> None:
        self._agreed = min(self._propose(peers, self._earliest_step), self._next_kept or math.inf)
        with self._changed:
            self._due = self._agreed
            self._wanted = math.inf
            self._changed.notify()

    def bring_forward(self, peers: Peers) -> None:
        """Move the agreed save to the nearest step, unless a rank has reached it already."""
        step = self._propose(peers, 0)
        with self._changed:
            if step < self._agreed:
                self._due = step
            self._wanted = math.inf
            self._changed.notify()

    def agree_on_stop(self, peers: Peers) -> None:
        step = self._propose(peers, 0)
        with self._changed:
            self.stop_step = step
            self._wanted = math.inf
            self._changed.notify()

    def agree_on_check(self, peers: Peers, earliest: int) -> None:
        wanted_for_save = self._wanted
        step = self._propose(peers, earliest)
        with self._changed:
            self._check_step = step
            self._wanted = wanted_for_save
            self._changed.notify()

    def end(self) -> None:
        """Make `is_due` return False from now on, and wake it if it is waiting."""
        with self._changed:
            self._is_over = True
            self._changed.notify()

    def _propose(self, peers: Peers, earliest: int) -> int:
        """Agree with all ranks on the first step, from `earliest` on, that none has completed."""
        with self._changed:
            self._wanted = proposal = max(self._passed + 1, earliest)
            self._deadline = time.monotonic() + AGREEMENT_TIMEOUT_S
        return peers.all_reduce(proposal, max)

    def _kept_after(self, step: int) -> float:
        return (step // self._keep_every + 1) * self._keep_every if self._keep_every else math.inf

    def _step_after(self, step: int) -> int:
        every_steps = self._every_steps or 1
        return (step // every_steps + 1) * every_steps
