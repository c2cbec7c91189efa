"""The lighthouse's request to sample the ranks, and what the workers and their agents answer."""

import enum
from typing import Annotated

import msgspec

from everstep.core.types import Seconds

SLOTS_MAX = 64
# A rank reports the places that have most of its own time.
PLACES_MAX = 6
TEXT_CHARS_MAX = 200

Milliseconds = Annotated[int, msgspec.Meta(ge=0)]
_Slots = Annotated[tuple[Milliseconds, ...], msgspec.Meta(max_length=SLOTS_MAX)]
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class Cause(enum.StrEnum):
    """What a rank spends its time on. Programs rely on the values."""

    LINE = "line"
    LOADER = "loader"
    GARBAGE_COLLECTION = "garbage-collection"
    GPU = "gpu"


class Place(msgspec.Struct, frozen=True, order=True):
    """Where a rank spends its time."""

    cause: Cause
    # A file and a line, such as "train.py:71". Garbage collection and the GPU have none.
    line: _Text = ""


class Window(msgspec.Struct, frozen=True, array_like=True):
    """The time from the end of the optimizer step `begin` to that of the step `end`."""

    begin: int
    end: int

    @property
    def steps_per_slot(self) -> int:
        return -((self.begin - self.end) // SLOTS_MAX)


class SampleSteps(msgspec.Struct, frozen=True, kw_only=True, tag="sample_steps"):
    """Asks an agent to have its workers sampled."""

    # The request is for the workers of this rendezvous round.
    round: str
    # The sampling ends after this time, unless the request is repeated.
    for_s: Seconds
    # Each rank is to report this window, once it has made its steps.
    window: Window | None = None
    # The agent is to report what nvidia-smi says.
    wants_clocks: bool = False


class RankWindow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One rank's own time in one window."""

    window: Window
    # The agent fills this in.
    rank: int = 0
    # If the rank cannot be sampled, this says why, and the remaining fields are empty.
    why_unsampled: _Text = ""
    # The samples do not cover the window, and the remaining fields are empty.
    is_partial: bool = False
    # A checksum of the shapes of the rank's parameters. The stages of a pipeline differ in it.
    shapes: int = 0
    steps: Annotated[int, msgspec.Meta(ge=0)] = 0
    seconds: Seconds = 0.0
    median_step_s: Seconds = 0.0
    # The own time in each slot, and at each of the main places.
    own_ms: _Slots = ()
    places_ms: Annotated[
        tuple[tuple[Place, Milliseconds], ...], msgspec.Meta(max_length=PLACES_MAX)
    ] = ()
    # This place has made the slot with the most own time so long.
    peak_place: Place | None = None
    # The GPU's time up to the last gradient, in those slots that were timed. None means no GPU.
    gpu_ms: _Slots | None = None


class GpuClock(msgspec.Struct, frozen=True):
    """What nvidia-smi says about the speed of one GPU."""

    index: int
    mhz: int
    max_mhz: int
    # The reasons for which the GPU runs below its speed, such as "hw_slowdown".
    throttled_by: tuple[_Text, ...] = ()


class NodeClocks(msgspec.Struct, frozen=True):
    """The GPUs of one node, or why nvidia-smi has not described them."""

    gpus: tuple[GpuClock, ...] = ()
    error: _Text = ""
