"""Where a script is in its loop. The position is a part of the job's state.

Checkpoints store it and joiners receive it, so that a new process continues at the right place. A
*boundary* is the start of an iteration that follows a step, with no gradients accumulated. A *range
loop* is `manager.epochs()` or, in a converted script, `manager.steps()`.
"""

from typing import Any

import msgspec

from everstep.core.loop.kinds import RANGE_EPOCHS


class Range(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of a range loop. Release 0.4 has stored none, which gives an empty `unit`."""

    # What the loop counts: "epoch" or "step".
    unit: str = ""
    name: str = ""
    start: int = 0
    stop: int = 0


class Offset(msgspec.Struct, order=True, array_like=True):
    """How far a script has come since a boundary. A count that rises resets the later ones."""

    # The steps that were decided, whether they have committed or not.
    steps: int = 0
    # The iterations that have started without a boundary, as while gradients are accumulated.
    batches: int = 0
    # The backward passes and the script's own reductions that have ended.
    reductions: int = 0


class LoaderState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a script's loader before this batch of this call of `manager.enumerate()`."""

    call: int
    batch: int
    # This is the packed `state_dict()`.
    content: bytes
    # These are the checksums of a `Bookmark` (state/seeker.py). Release 0.5 has stored none.
    checksums: tuple[int, ...] = ()


_STORED_NAMES = {"family": "tops", "is_live": "is_manned", "values_at_boundary": "values_at_top"}


class Position(msgspec.Struct, rename=_STORED_NAMES):
    """A boundary, and an offset from it. Only the LoopMachine changes it."""

    # The boundary, as in `Start`: the kind of loop, its epoch or step, which call of
    # `manager.enumerate()` in that epoch, the batch's index, and the sampler's name.
    family: str = ""
    number: int = 0
    call: int = 0
    batch: int = 0
    sampler: str = ""
    # The range loops that the job has begun, one after the other. It is in the last one.
    ranges: list[Range] = []
    offset: Offset = msgspec.field(default_factory=Offset)
    # The script had begun a forward pass or a reduction.
    is_amid_step: bool = False
    # The epoch's batches had run out since the boundary. Release 0.5 has not stored that.
    is_after_batches: bool | None = None
    # A running script is at this position. That is not so in a checkpoint.
    is_live: bool = True
    # The script's counters at the boundary, if that may be an epoch away.
    values_at_boundary: bytes = b""
    # For each group, the latest state of this rank's loader in this epoch.
    loader_states: dict[str, LoaderState] = {}
    # The members hold an entry vote at the next boundary. A group that enters at a step needs this.
    is_entry_vote_due: bool = False

    @property
    def needs_replay(self) -> bool:
        """Whether this is the position of a checkpoint from the middle of an iteration.

        An example is a save between a GAN's two optimizer steps. A resumed script can only begin at
        the boundary, so it must run the first step again without updating the state.
        """
        return not self.is_live and (self.is_amid_step or self.offset != Offset())

    def after_loop(self) -> Position:
        """Return the position of a script that has left its loop for good."""
        if not self.ranges:
            return Position()
        number = max(self.number, self.ranges[-1].stop)
        return Position(RANGE_EPOCHS.family, number, ranges=self.ranges)

    def state(self) -> dict[str, Any]:
        """Return the position as plain values, for a checkpoint or a joiner."""
        state: dict[str, Any] = msgspec.to_builtins(self, builtin_types=(bytes,))
        # `torch.load` refuses empty bytes, and users open converted checkpoints with it.
        return {name: value for name, value in state.items() if value != b""}


def position_in(state: dict[str, Any], *, is_from_checkpoint: bool) -> Position:
    """Return the position in the engine's part of a state, which any release may have saved."""
    position = Position()
    loops, number, steps = state.get("range") or (0, 0, 0)
    if "place" in state:
        position = msgspec.convert(state["place"], Position)
    elif loops:
        # Older releases stored only "range".
        ranges = [Range()] * loops
        position = Position(RANGE_EPOCHS.family, number, ranges=ranges, offset=Offset(steps))
    return msgspec.structs.replace(position, is_live=position.is_live and not is_from_checkpoint)
