"""Says where a training comes from, so that two with the same steps can be told apart.

After a rollback, a directory has two trainings that share their early steps. A *branch* is the
stretch of a training from one such fork on. Restarts and later jobs stay on their branch. Each
checkpoint records all branches that have led to it, since its ancestors may be deleted.

A later stage may also begin with the last weights of an earlier one, which is then its *basis*.
These classes are a stored format.
"""

import msgspec

from everstep.core.memory.parts import CheckpointId

# On another number of ranks, the same epochs may differ by this share, through their last batches.
ROUNDING = 0.08


class Branch(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A stretch of a training. The first two fields only make it unique."""

    generation: int = 0
    job: str = ""
    # It continues this checkpoint. The empty id means that it has begun without one.
    parent: CheckpointId = CheckpointId()


class StageEnd(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """Where the loop of a stage has ended. The step 0 stands for no stage."""

    step: int = 0
    name: str = ""
    world_size: int = 0
    # If the loop has run to its end and counts epochs, it had this many.
    epochs: float = 0
    # This branch has made the last step.
    branch: Branch = Branch()

    def differs_from(self, former: StageEnd) -> bool:
        """Return whether the stage has trained further than it formerly did, or has trained anew."""
        if self.branch != former.branch:
            return True
        # With another global batch, the same epochs have another number of steps.
        if self.epochs and former.epochs:
            return self.epochs > former.epochs and self.step != former.step
        # The script may also compute its number of steps from the length of its loader.
        ratio = self.step * self.world_size / max(1, former.step * former.world_size)
        is_converted = self.world_size != former.world_size and abs(ratio - 1) < ROUNDING
        return self.step > former.step and not is_converted


class Lineage(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """Where a training comes from. The default means that this is not recorded."""

    # The start of this generation has determined the other fields. So the greatest is the newest.
    generation: int = 0
    # The newest comes first.
    branches: tuple[Branch, ...] = ()
    basis: StageEnd = StageEnd()

    def branch_at(self, step: int) -> Branch:
        """Return the branch that has made this step, or the empty one if that is not recorded."""
        return next((it for it in self.branches if it.parent.step < step), Branch())
