"""Decides after which step the ranks save next.

They must all save after the same step, without asking each other at each step. So when a save is
wanted, their background threads pick a step that no rank has passed yet.
"""

import math
import threading
import time

from everstep.core.memory.messages import Choice
from everstep.memory.peers import Peers

# By default, saves take this share of the time. The rest of 1 % is for what is not measured.
COST_SHARE = 0.008
# Short steps may reach the next save before the previous one is complete. If saves take less than
# this, the training waits for that. Otherwise the next save comes later.
QUICK_SAVE_S = 1.0
# The agreement takes one small message through the tree of ranks. The training waits for it at most
# this long, since another rank may hold its GIL while it waits for this one in a collective. If
# this rank then saves after a later step than the others, that save is discarded.
AGREEMENT_TIMEOUT_S = 5.0


class Schedule:
    """The training thread calls `is_due` and `note_save`, and the background thread the others."""

    def __init__(self, choice: Choice, every_steps: int | None) -> None:
        self._every_steps = every_steps
        # The steps that a restart repeats are not saved again. So a script that fails at the same
        # step again does so before a newer checkpoint exists.
        self._earliest_step = self._step_after(choice.reached)
        self._earliest_time = 0.0
        self._is_stopped = threading.Event()
        # The condition guards the remaining fields.
        self._changed = threading.Condition()
        # The first save only measures the state, as soon as the optimizer has created its own.
        self._due: int | None = choice.checkpoint.step if choice.checkpoint else 1
        self._passed = 0
        # At this step the training waits, up to the deadline, to learn whether a save is due.
        self._wanted: float = math.inf
        self._deadline = 0.0
        self._saved_at = 0.0
        self._are_saves_quick = True

    def is_due(self, step: int) -> bool:
        with self._changed:
            while self._due is None and step >= self._wanted and time.monotonic() < self._deadline:
                self._changed.wait(self._deadline - time.monotonic())
            self._passed = step
            return self._due is not None and step >= self._due and not self._is_stopped.is_set()

    def note_save(self, step: int, *, is_copied: bool) -> None:
        with self._changed:
            self._due = None
            self._passed = step
            self._saved_at = time.monotonic()
            self._deadline = self._saved_at + QUICK_SAVE_S
            if not is_copied:
                self._wanted = max(step + 1, self._earliest_step)
            elif self._every_steps and self._are_saves_quick:
                self._wanted = self._step_after(step)
            else:
                self._wanted = math.inf

    def note_cost(self, step: int, cost_s: float) -> None:
        """Begin the interval that follows the save of this step."""
        with self._changed:
            self._are_saves_quick = time.monotonic() < self._saved_at + QUICK_SAVE_S
            self._earliest_step = self._step_after(step)
            if self._every_steps is None:
                self._earliest_time = self._saved_at + cost_s / COST_SHARE

    def agree_on_next(self, peers: Peers) -> None:
        self._is_stopped.wait(self._earliest_time - time.monotonic())
        peers.barrier()
        with self._changed:
            self._wanted = proposal = max(self._passed + 1, self._earliest_step)
            self._deadline = time.monotonic() + AGREEMENT_TIMEOUT_S
        due = peers.all_reduce(proposal, max)
        with self._changed:
            self._due = due
            self._changed.notify()

    def stop(self) -> None:
        """Either thread may call this."""
        self._is_stopped.set()
        with self._changed:
            self._deadline = 0.0
            self._changed.notify()

    def _step_after(self, step: int) -> int:
        every_steps = self._every_steps or 1
        return (step // every_steps + 1) * every_steps
