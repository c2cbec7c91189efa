"""Where a script is in its loop. The position is a part of the job's state.

Checkpoints store it and joiners receive it, so that a new process continues at the right place. A
*boundary* is the start of an iteration that follows a step, with no gradients accumulated.
"""

from typing import Any

import msgspec


class Offset(msgspec.Struct, order=True, array_like=True):
    """How far a script has come since a boundary. A count that rises resets the later ones."""

    # The steps that were decided, whether they have committed or not.
    steps: int = 0
    # The iterations that have started without a boundary, as while gradients are accumulated.
    batches: int = 0
    # The backward passes and the script's own reductions that have ended.
    reductions: int = 0


_STORED_NAMES = {"family": "tops", "is_live": "is_manned"}


class Position(msgspec.Struct, rename=_STORED_NAMES):
    """A boundary, and an offset from it. Only the LoopMachine changes it."""

    # The first four fields are the boundary, as in `Start`.
    family: str = ""
    number: int = 0
    call: int = 0
    sampler: str = ""
    offset: Offset = msgspec.field(default_factory=Offset)
    # The script had begun a forward pass or a reduction.
    is_amid_step: bool = False
    # The epoch's batches had run out since the boundary. Release 0.5 has not stored that.
    is_after_batches: bool | None = None
    # A running script is at this position. That is not so in a checkpoint.
    is_live: bool = True

    @property
    def needs_replay(self) -> bool:
        """Whether this is the position of a checkpoint from the middle of an iteration.

        An example is a save between a GAN's two optimizer steps. A resumed script can only begin at
        the boundary, so it must run the first step again without updating the state.
        """
        return not self.is_live and (self.is_amid_step or self.offset != Offset())

    def state(self) -> dict[str, Any]:
        """Return the position as plain values, for a checkpoint or a joiner."""
        state: dict[str, Any] = msgspec.to_builtins(self)
        return state


def position_in(state: dict[str, Any], *, is_from_checkpoint: bool) -> Position:
    """Return the position in the engine's part of a state, which any release may have saved."""
    position = msgspec.convert(state.get("place", {}), Position)
    return msgspec.structs.replace(position, is_live=position.is_live and not is_from_checkpoint)
