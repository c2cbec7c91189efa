"""Reads how far a generator or an iterator has come. No checkpoint can restore that.

The position is that of the iterators within it. So a generator that only draws random numbers has
none, and neither has one that only wraps `memory.iter()`.
"""

import ctypes
import dataclasses
import gc
import itertools
import operator
import re
import types
from collections.abc import Container, Iterable, Iterator
from typing import Any

from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from everstep.state.found.script import PROCESS_LIBRARIES
from everstep.state.stateful import has_state_dict
from everstep.torch_private.loaders import LoaderIterator, progress_of

# At most this many iterators are followed within one.
ITERATORS_MAX = 100

# A generator that names one of these may shuffle its own lists. A wrong guess costs only a refusal.
_DRAWS = re.compile(r"rand\w*|shuffle\w*|permutation|choices?|sample|multinomial|integers")


@dataclasses.dataclass
class Position:
    """The numbers that change when an iterator advances."""

    # A new process would get the data behind these in the same order again.
    ordered: list[int] = dataclasses.field(default_factory=list)
    # These belong to shuffled data, or to `itertools.count()`.
    others: list[int] = dataclasses.field(default_factory=list)
    # The generators within it have these integers, which may count or be constant.
    integers: list[int] = dataclasses.field(default_factory=list)
    # The generators within it have these names, and these objects.
    names: set[str] = dataclasses.field(default_factory=set)
    ids: set[int] = dataclasses.field(default_factory=set)

    @property
    def numbers(self) -> tuple[list[int], ...]:
        return self.ordered, self.others, self.integers


def is_iterator(kind: type) -> bool:
    """Return whether this is one of Python's own iterators, a generator, or that of a loader."""
    is_plain = kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__")
    return is_plain or issubclass(kind, LoaderIterator)


def ids_within(values: Iterable[object]) -> set[int]:
    """Return the ids of those values that are iterators, and of the iterators within them."""
    return {id(it) for value in values for it, _, _ in _nested(value, ())}


def position_of(value: object, without: Container[int], restored: Container[int]) -> Position:
    """Leave out the iterators with the ids `without`. A resume restores the objects in `restored`."""
    position = Position()
    nested = list(_nested(value, without))
    # A generator around Everstep's loop or iterator takes its position from there.
    is_following = any(_is_everstep_iterator(it) for _, parts, _ in nested for it in parts)
    for iterator, parts, generator in nested:
        code = generator and generator.gi_code
        position.ids.update(map(id, parts))
        position.names.update(code.co_names + code.co_freevars if code else ())
        is_drawing = code is not None and any(map(_DRAWS.fullmatch, code.co_names))
        if isinstance(iterator, LoaderIterator):
            batches, sampler, _ = progress_of(iterator)
            is_ordered = _repeats_order(sampler, restored) and not has_state_dict(type(iterator))
            if batches:
                (position.ordered if is_ordered else position.others).append(batches)
        elif is_following or _package_of(generator) in PROCESS_LIBRARIES:
            continue
        elif hasattr(iterator, "__length_hint__") and type(iterator) is not itertools.repeat:
            if remaining := operator.length_hint(iterator):
                (position.others if is_drawing else position.ordered).append(remaining)
        elif type(iterator) is itertools.count:
            position.others.append(hash(repr(iterator)))
        elif type(iterator) is types.GeneratorType:
            (position.others if is_drawing else position.ordered).extend(_left_in(iterator, parts))
            position.integers += (it for it in parts if type(it) is int and not is_drawing)
    return position


def _left_in(generator: object, parts: list[Any]) -> Iterator[int]:
    """Yield how many items remain of each sequence that the generator reads without an iterator.

    Since Python 3.15, a loop over a list or the like only keeps that and an index on the frame's
    stack. No API returns the index, so it is read from the generator's memory.
    """
    lengths = {id(it): len(it) for it in parts if type(it) in (list, tuple, str, bytes)}
    words = memoryview(ctypes.string_at(id(generator), generator.__sizeof__())).cast("P")
    for reference, index in itertools.pairwise(words):
        # The lowest two bits of a word are flags, and an integer has both set.
        if index & 3 == 3 and (left := lengths.get(reference & ~3, 0) - (index >> 2)) > 0:
            yield left


def _nested(value: object, without: Container[int]) -> Iterator[tuple[Any, list[object], Any]]:
    """Yield each iterator within this one, with what it holds, and its nearest generator or None."""
    seen: set[int] = set()
    pending: list[tuple[Any, Any]] = [(value, None)]
    while pending and len(seen) < ITERATORS_MAX:
        iterator, generator = pending.pop()
        if not is_iterator(type(iterator)) or id(iterator) in seen or id(iterator) in without:
            continue
        if type(iterator) is types.GeneratorType:
            generator = iterator
            # One that is running has called the loop.
            if iterator.gi_running or _is_everstep_iterator(iterator):
                continue
        seen.add(id(iterator))
        parts = _parts_of(iterator)
        yield iterator, parts, generator
        pending += ((it, generator) for it in parts)


def _parts_of(iterator: Any) -> list[object]:
    if isinstance(iterator, LoaderIterator):
        return [progress_of(iterator).stream]
    if hasattr(iterator, "__length_hint__"):
        return []
    parts: list[object] = []
    # Only the garbage collector knows the iterator of a `for` statement that is under way.
    for part in gc.get_referents(iterator):
        if type(part) is types.CellType:
            parts += gc.get_referents(part)
        elif type(part) is tuple and type(iterator) is not types.GeneratorType:
            # `zip` and `map` keep their iterators in a tuple.
            parts += part[:ITERATORS_MAX]
        else:
            parts.append(part)
    return parts


def _repeats_order(sampler: object, restored: Container[int]) -> bool:
    if type(sampler) is RandomSampler:
        return sampler.generator is not None and id(sampler.generator) not in restored
    return type(sampler) in (SequentialSampler, DistributedSampler, list, range)


def _is_everstep_iterator(value: object) -> bool:
    return hasattr(type(value), "__next__") and _package_of(value) == "everstep"


def _package_of(iterator: object) -> str:
    """Return the package of the iterator's class, or of a generator's function."""
    parts = gc.get_referents(iterator) if type(iterator) is types.GeneratorType else ()
    functions = (it for it in parts if type(it) is types.FunctionType)
    own = (it for it in functions if it.__code__ is getattr(iterator, "gi_code", None))
    return str(next(own, type(iterator)).__module__).partition(".")[0]
