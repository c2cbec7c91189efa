"""Collects what the script reports during the current step, as with `manager.report_error()`."""

from typing import NamedTuple

from everstep.core.batches.evidence import Objection


class Complaint(NamedTuple):
    """Why this rank votes no."""

    objection: Objection
    why: str
    # The index of the batch that the script was busy with, if that is certain.
    blamed: tuple[int, ...] = ()


NO_COMPLAINT = Complaint(Objection.NONE, "")


class StepSoFar:
    """The current step's first error, and its count of batches. It is cleared after each vote."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        # What this group sends from now on has weight 0, although its batches count as used.
        self.is_weightless = False
        # The first error that the script has reported. This group then votes no.
        self.error: Exception | None = None
        self.complaint = NO_COMPLAINT
        # How many batches `sampler.steps()` has handed out in this step, and whether more follow.
        self.batches_handed_out = 0
        self.has_more_batches = False

    def hand_out_batch(self, number: int, *, are_more_to_come: bool) -> None:
        """Note the number of a batch within its step. While more come, `backward()` accumulates."""
        self.batches_handed_out = number
        self.has_more_batches = are_more_to_come

    def set_zero_weight(self) -> None:
        self.is_weightless = True

    def report_error(self, error: Exception, objection: Objection) -> None:
        """Make this group vote no. Any thread may call this, and the first error counts."""
        if self.error is None:
            self.error = error
            why = f"{type(error).__name__}: {error}"
            self.complaint = Complaint(objection, why, self.current_batch)

    @property
    def current_batch(self) -> tuple[int, ...]:
        """The current batch's index, or () at the last batch, when any batch may be to blame."""
        return (self.batches_handed_out - 1,) if self.has_more_batches else ()
