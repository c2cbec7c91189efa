"""Warns that a restarted process may read the script's own data from the beginning."""

from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.state.saved_positions import SavedPositions

_POSITION_UNKNOWN = (
    "this script begins at step %d, and reads its data by itself. Unless it chooses its batches by "
    "the job's step, its loader starts over and repeats samples. To keep the position, write `for "
    "step, batch in manager.enumerate(loader):`, or use es.DistributedSampler or es.ShardedLoader "
    "(`everstep help data`)"
)


def warn_of_unknown_position(
    step: int, scripts_step: int, positions: SavedPositions, runtime: MemberRuntime
) -> None:
    """Call this at a process's first step. The job has made `step` steps before that."""
    # A script that has resumed at this step by itself has had the chance to set its loaders.
    is_ahead = step > max(scripts_step, positions.step)
    if is_ahead and not positions.sources and runtime.group_rank == 0:
        runtime.log.warning(_POSITION_UNKNOWN, step)
