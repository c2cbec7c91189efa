"""Decides what becomes of a save that the script asks for outside of the Trainer's schedule.

All groups reach a scheduled save together, so they can wait for its writer. A *request* comes from
a callback, as by the clock or at a signal. It may come in one group alone, or at different steps,
so nobody waits for it. The main group saves at its own request at once. Another group's request
reaches all groups with the next step, and they then save together.

Each restarted group has a clock of its own, and 100 such clocks must not make 100 checkpoints. So a
group drops its request if another group's request has got a checkpoint since its own previous one.
"""

from typing import Any, NamedTuple


class RequestCounts(NamedTuple):
    """How many processes have saved at their own request, and how many ask all groups to save.

    Both count since the previous committed step.
    """

    saved: float = 0.0
    asked: float = 0.0


class SaveRequests:
    """One process's requests. Each step sums all processes' `counts`."""

    def __init__(self) -> None:
        self.counts = RequestCounts()
        self._has_requested = False
        # Another process's request has led to a checkpoint since this process's previous request.
        self._is_covered = False

    def request(self, *, is_saved: bool) -> None:
        """Note a request of this process. `is_saved` says that it has written the checkpoint."""
        asks = not is_saved and not self._is_covered
        self.counts = RequestCounts(saved=float(is_saved), asked=float(asks or self.counts.asked))
        self._has_requested = True
        self._is_covered = False

    def request_after_abort(self) -> None:
        """Keep a request for the next step, unless it only repeats that of the previous step."""
        if not self._has_requested:
            self.request(is_saved=False)

    def step_committed(self, of_all: RequestCounts) -> bool:
        """Return whether all groups save after this step, for a request that is still open."""
        if any(of_all) and not self._has_requested:
            self._is_covered = True
        self.counts = RequestCounts()
        self._has_requested = False
        return bool(of_all.asked and not of_all.saved)


def remove_jit_checkpoint(trainer: Any) -> bool:
    """Take back the SIGTERM handler of `enable_jit_checkpoint`. Return whether there was one.

    It would save and stop in the middle of a step, and the script would continue as if the training
    were complete. The Manager's handler lets the group leave after its step instead.
    """
    for callback in trainer.callback_handler.callbacks:
        if getattr(callback, "jit_manager", None) is not None:
            # This restores the earlier handler.
            callback.on_train_end(trainer.args, trainer.state, trainer.control)
            trainer.remove_callback(callback)
            return True
    return False
