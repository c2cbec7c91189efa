"""What DistributedSampler and ShardedLoader do alike: register, and hand out batches by step.

Both are sources of samples. A script may have several, and the engine knows each by its name
(engine/reductions/sample_sources.py). The job's state holds a source's position under that name.
"""

import contextlib
import itertools
from collections.abc import Callable, Generator, Iterator
from typing import Any

from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.reductions.header import Contributions
from everstep.replica_groups.engine.reductions.sample_sources import Samples
from everstep.replica_groups.engine.state.registry import Part
from everstep.replica_groups.engine.state.saved_positions import Position
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.positions import add_position


def add_source(
    manager: Manager,
    source: Any,
    name: str | None,
    kind: str,
    resume: Callable[[dict[str, Any]], None] | None = None,
) -> str:
    """Make this sampler or loader a part of the job's state, and return the name that it has there.

    The default name is `kind`, such as "sampler". Later sources of that kind also get a number.
    `resume` loads a position from the script's own checkpoint, if `load_state_dict` will not do.
    """
    # A script may pass any type. Without `object`, mypy would call the `raise` unreachable.
    given: object = name
    if not isinstance(given, str | None):
        raise ConfigError(f"name={name!r} must be a string, such as 'unlabelled'")
    engine = engine_of(manager)
    name = name or engine.name_source(kind)
    engine.register(Part(name, source.state_dict, source.load_state_dict))
    engine.add_source(name, source)
    position = Position(source.state_dict, resume or source.load_state_dict)
    add_position(engine.positions, name, position)
    return name


def check_not_replaced(engine: EngineApi, source: Samples, name: str) -> None:
    """Raise ConfigError if a later source has been added under this source's name."""
    if engine.is_replaced(source):
        raise ConfigError(
            f"a later sampler or loader has taken the name {name!r} from this one: give each a "
            "unique name, or none"
        )


def in_steps(
    engine: EngineApi, batches: Generator[Any], wants_more: Callable[[int], bool]
) -> Generator[Iterator[Any]]:
    """Yield an iterator over the batches of each step.

    `wants_more(number)` returns whether a step that has `number` batches takes another.
    """
    # Close `batches` as soon as the script leaves its loop, even if it keeps a step's iterator.
    with contextlib.closing(batches):
        for first in batches:
            yield _one_step(engine, itertools.chain([first], batches), wants_more)
            # The step is still open if a GradScaler has skipped the update.
            engine.end_iteration()


def _one_step(
    engine: EngineApi, batches: Iterator[Any], wants_more: Callable[[int], bool]
) -> Iterator[Any]:
    for number, batch in enumerate(batches, start=1):
        engine.step_so_far.hand_out_batch(number, are_more_to_come=wants_more(number))
        yield batch
        if not engine.step_so_far.has_more_batches:
            engine.end_batches()
            return


def find_overlap(contributions: Contributions) -> str:
    """Return why the samples of these contributions may overlap, or "" if they do not."""
    # Each member reports into how many `slots` it has divided the step's samples, and which `slot`
    # it has read. `slots` is 0 if the member uses none of Everstep's samplers.
    drawing = [contribution for contribution in contributions.values() if contribution.slots]
    disagree_on_slots = len({contribution.slots for contribution in drawing}) > 1
    share_a_slot = len({contribution.slot for contribution in drawing}) < len(drawing)
    if disagree_on_slots or share_a_slot:
        return "members read overlapping samples while the quorum changed; their batches are reassigned"
    return ""
