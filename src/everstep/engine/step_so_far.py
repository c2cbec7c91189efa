"""What the script has done in the step at hand."""

import dataclasses

from everstep.engine.suspects.inquest import NO_COMPLAINT, Complaint


@dataclasses.dataclass
class StepSoFar:
    """What the script has done since the last vote."""

    # A wrapped module has begun a forward pass with gradients.
    has_forward: bool = False
    # A wrapped module has reduced gradients.
    has_gradients: bool = False
    # The script has reduced a tensor of its own.
    has_script_reduction: bool = False
    # The number and the size of its collectives after `es.init_process_group()`.
    collectives: int = 0
    collective_bytes: int = 0
    # No member can have made a backward pass in this step, so its vote needs no gradients.
    is_between_iterations: bool = False
    # What this group sends from now on counts for nothing, although its batches count as used.
    is_weightless: bool = False
    # The first error that the script has reported. This group then votes no.
    error: Exception | None = None
    complaint: Complaint = NO_COMPLAINT
    # How many batches `sampler.steps()` has handed out in this step, and whether more follow.
    batches_handed_out: int = 0
    has_more_batches: bool = False

    @property
    def current_batch(self) -> tuple[int, ...]:
        """The index of the batch that the script is busy with. After the last it may mean all."""
        return (self.batches_handed_out - 1,) if self.has_more_batches else ()
