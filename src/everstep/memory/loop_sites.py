"""Decides what an outermost loop is that follows a checkpointer's first.

A later training loop becomes a stage of its own. A restart tells the stages apart by their order,
so each must have its own *site*: the lines of the script that lead to it.
"""

from everstep.state.found.script import Script
from everstep.state.inspection.frames import outside_frames

Site = tuple[tuple[str, int], ...]

ENTERED_AGAIN = (
    "the script enters the training loop in line {line} of {file} again, and a restart could not "
    "tell the rounds apart. Write the loop around it with memory.epochs() if the inner one makes "
    "one pass through the data, and otherwise with memory.steps()"
)
UNSEEN_TRAINING = (
    "the script trains in a second loop of the same es.MemoryCheckpointer, which has no checkpoints. "
    "Put that loop within `for _ in memory.epochs(1)`"
)


def current_site() -> Site:
    """Call this within the first `next()` of a loop."""
    frames = [it for it in outside_frames() if not it.is_generator]
    # Whatever has started the script, such as a standby, may differ at a restart.
    starts = (at for at, it in enumerate(frames) if it.module == "__main__" and not it.is_function)
    return tuple((it.code.co_filename, it.line) for it in frames[max(starts, default=0) :])


def may_train(module: str) -> bool:
    """Return whether the loop that is beginning has the calls of a training step in its code.

    A stage needs all ranks, and an evaluation may run on one. So a loop over steps or batches is a
    stage only with this sign. `module` is the script's module that has the loop.
    """
    names = Script(module).names_in_current_loop()
    return "step" in names and not names.isdisjoint({"backward", "zero_grad"})
