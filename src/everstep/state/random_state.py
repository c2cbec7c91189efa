"""Finds the random number generators in a script's objects, and encodes their states.

In-memory checkpoints save them, so that a resumed run draws the same numbers. A state is plain
bytes, so that a DataLoader's worker can send it cheaply with each batch.
"""

import collections
import itertools
import json
import random
import types
from collections.abc import Mapping
from typing import Any

import numpy
import torch

from everstep.state.generators import get_generator_state, seed_generator, set_generator_state

# These bound the search for generators within a dataset or a sampler.
DEPTH_MAX = 8
ITEMS_MAX = 100
OBJECTS_MAX = 5000

States = dict[str, bytes]

_GENERATORS = (torch.Generator, random.Random, numpy.random.Generator, numpy.random.RandomState)
_LEAVES = (str, bytes, int, float, type(None), type, types.ModuleType, torch.Tensor)


def is_generator(value: object) -> bool:
    # `isinstance` would ask the object for its class, and a proxy may raise then.
    kind = type(value)
    return issubclass(kind, _GENERATORS) and not issubclass(kind, random.SystemRandom)


def generators_in(**roots: object) -> dict[str, Any]:
    """Return the generators among the attributes of these objects, such as a transform's."""
    found = {}
    seen: set[int] = set()
    queue = collections.deque((name, value, 0) for name, value in roots.items())
    while queue and len(seen) < OBJECTS_MAX:
        path, value, depth = queue.popleft()
        if id(value) in seen or issubclass(type(value), _LEAVES):
            continue
        seen.add(id(value))
        if is_generator(value):
            found[path] = value
        elif depth < DEPTH_MAX:
            queue.extend((f"{path}.{key}", member, depth + 1) for key, member in _members(value))
    return found


def _members(value: Any) -> list[tuple[object, object]]:
    """Return the first ITEMS_MAX items or attributes of a value, each with its key."""
    if type(value) in (list, tuple):
        return list(enumerate(value[:ITEMS_MAX]))
    try:
        # Unlike `vars`, this bypasses the object's own attribute hooks, in which a proxy may raise.
        table = value if type(value) is dict else object.__getattribute__(value, "__dict__")
    except AttributeError:
        return []
    return list(itertools.islice(table.items(), ITEMS_MAX))


def get_states(generators: Mapping[str, Any]) -> States:
    return {name: get_state(generator) for name, generator in generators.items()}


def set_states(generators: Mapping[str, Any], states: States) -> None:
    for name, generator in generators.items():
        if name in states:
            set_state(generator, states[name])


def on_gpu[T](by_name: Mapping[str, T], old: int | None, new: int | None) -> dict[str, T]:
    """Rename the generators or states of a rank that has moved to another GPU."""
    if old is None or new is None:
        return dict(by_name)
    swapped = {f"cuda:{old}": f"cuda:{new}", f"cuda:{new}": f"cuda:{old}"}
    return {swapped.get(name, name): it for name, it in by_name.items()}


def state_for_seed(generator: Any, seed: int) -> bytes:
    """Return the state that this seed would give, and leave the generator as it is."""
    before = get_state(generator)
    if isinstance(generator, numpy.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        seed_generator(generator, seed)
    state = get_state(generator)
    set_state(generator, before)
    return state


def get_state(generator: Any) -> bytes:
    state = get_generator_state(generator, legacy=False)
    if isinstance(state, torch.Tensor):
        return state.numpy().tobytes()
    # Unlike MessagePack, JSON has NumPy's 128-bit integers.
    return json.dumps(state, default=lambda array: array.tolist()).encode()


def set_state(generator: Any, state: bytes) -> None:
    if not isinstance(generator, torch.Generator):
        set_generator_state(generator, json.loads(state))
    # Setting any state of a GPU makes cuDNN reseed the dropout of its RNNs.
    elif get_state(generator) != state:
        set_generator_state(generator, torch.frombuffer(bytearray(state), dtype=torch.uint8))
