"""What the readers of one checkpointer share."""

import dataclasses
import enum
from collections.abc import Callable

import xxhash
from torch.optim import Optimizer

from everstep.errors import ConfigError
from everstep.memory.agent import Agent
from everstep.memory.objects import Objects

HELP = "`everstep help memory-loaders`"


class Seek(enum.Enum):
    """The values of the argument `seek`, which `MemoryCheckpointer.enumerate` describes."""

    AUTO = "auto"
    STATE = "state"
    COUNT = "count"
    NONE = "none"

    @classmethod
    def parse(cls, value: object) -> "Seek":
        try:
            return cls(value)
        except ValueError:
            choices = ", ".join(f'"{it.value}"' for it in cls)
            raise ConfigError(f"seek must be one of {choices}, not {value!r}") from None


class ScriptStart(enum.Enum):
    """What the script knew of its progress when it created its loaders after a restart."""

    # Nothing shows that it has started differently than the first time.
    UNCHANGED = enum.auto()
    # It has resumed from a checkpoint of its own.
    OWN_RESUME = enum.auto()
    # `restore()` has given it the state of the in-memory checkpoint.
    RESTORED = enum.auto()


@dataclasses.dataclass
class Context:
    """Whoever resumes sets the last two fields before the first seek."""

    objects: Objects
    agent: Agent
    script_start: ScriptStart = ScriptStart.UNCHANGED
    # This waits for all ranks without a timeout, and returns whether any of them has passed True.
    any_rank: Callable[[bool], bool] = bool


def start_checksum(objects: Objects, start: int) -> int:
    """Hash the counters that a script's own resume changes. `start` is that of its loop."""
    counters = [start]
    for values in objects.scalars().values():
        counters += (value for _, value in sorted(values.items()) if type(value) is int)
    for it in objects.by_name.values():
        if isinstance(it, Optimizer):
            first = next(iter(it.state.values()), None)
            step = first.get("step", 0) if isinstance(first, dict) else 0
            counters += [len(it.state), int(step)]
    return xxhash.xxh3_64_intdigest(repr(counters).encode())
