"""Where a script is in its loop. The place is a part of the job's state."""

import enum
from typing import Any

import msgspec


class Tops(str, enum.Enum):
    """Which of Everstep's loops marks the script's tops. If they are nested, a later one wins."""

    NONE = ""
    # A sampler or loader of ours hands out the first batch of a step.
    DRAWS = "draws"
    # `manager.steps()` yields the job's step.
    STEPS = "steps"
    # A loop that counts as `range` does (range_loop.py), and `manager.enumerate()` within it.
    RANGE = "range"


class Range(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of a range loop. Release 0.4 has stored none, which gives an empty `unit`."""

    unit: str = ""
    name: str = ""
    start: int = 0
    stop: int = 0


class Offset(msgspec.Struct, order=True, array_like=True):
    """How far a script has come since a top. When one count rises, the later ones begin again."""

    # The steps that were decided, whether they have committed or not.
    steps: int = 0
    # The further batches of `manager.enumerate()`, while gradients are accumulated.
    batches: int = 0
    # The backward passes and the script's own reductions that have ended.
    reductions: int = 0


class LoaderState(msgspec.Struct, frozen=True, array_like=True):
    """The packed `state_dict()` of a script's loader before this batch of this call."""

    call: int
    batch: int
    content: bytes


class Place(msgspec.Struct):
    """Only the training thread changes it."""

    tops: Tops = Tops.NONE
    # The range loops that the job has begun, one after the other. It is in the last one.
    ranges: list[Range] = []
    # What that loop, or else `manager.steps()`, has yielded at the top.
    number: int = 0
    # The top is at this batch of this call of `manager.enumerate()`, counted from 1 in each epoch.
    call: int = 0
    batch: int = 0
    offset: Offset = msgspec.field(default_factory=Offset)
    # The script had begun a forward pass, as it has in an emergency save.
    is_amid_step: bool = False
    # A running script is at this place. That is not so in a checkpoint.
    is_manned: bool = True
    # The script's plain values at the top, if that may be an epoch away (replay.py).
    values_at_top: bytes = b""
    # For each group, the latest state of this rank's loader in this epoch.
    loader_states: dict[str, LoaderState] = {}

    @property
    def is_past_top(self) -> bool:
        return self.is_amid_step or self.offset != Offset()

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = msgspec.to_builtins(self, builtin_types=(bytes,))
        return state


def place_in(state: dict[str, Any]) -> Place:
    """Return the place in the engine's part of a state, which an earlier release may have saved."""
    if "place" in state:
        return msgspec.convert(state["place"], Place)
    loops, number, steps = state.get("range") or (0, 0, 0)
    if not loops:
        return Place()
    return Place(Tops.RANGE, [Range()] * loops, number, offset=Offset(steps))
