"""Tells which checkpoints of a directory belong to one training (core/memory/lineage.py)."""

from everstep.core.memory.lineage import Branch
from everstep.core.memory.parts import CheckpointId
from everstep.storage.stored_checkpoint import State, StoredCheckpoint


class Training:
    """The training that has led to the checkpoint `tip`. Use `in` to ask for a checkpoint."""

    def __init__(self, tip: StoredCheckpoint) -> None:
        self.tip = tip
        # The training has left each of its branches after this step.
        self._last_steps: dict[Branch, int] = {}
        # This ends as the checkpoint before which no branch is recorded, or as the empty id.
        self._origin = tip.id
        for branch in tip.lineage.branches:
            self._last_steps[branch] = self._origin.step
            self._origin = branch.parent

    def __contains__(self, checkpoint: StoredCheckpoint) -> bool:
        branch = checkpoint.branch
        if branch in self._last_steps:
            return checkpoint.id.step <= self._last_steps[branch]
        if _is_same_run(checkpoint.id, self.tip.id):
            return checkpoint.id.step <= self.tip.id.step
        origin = self._origin
        if not origin.generation or checkpoint.id.step > origin.step:
            return False
        # Releases before 0.10 have recorded no branches, so only their marks tell trainings apart.
        is_in_use = checkpoint.state is not State.SET_ASIDE and checkpoint.id < origin
        return is_in_use or _is_same_run(checkpoint.id, origin)


def _is_same_run(one: CheckpointId, other: CheckpointId) -> bool:
    """Return whether the same workers have saved both, without a restart in between."""
    return (one.generation, one.nonce) == (other.generation, other.nonce)
