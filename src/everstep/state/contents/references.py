"""Finds where a state has the contents of an object that occurs in it several times.

All occurrences have a tag with the same number. One of them, the *definition*, has the content. The
others are *references*, and have none. Releases before 0.10 have stored a definition at each
occurrence, except within the object itself.
"""

import collections
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from everstep.state.contents import tags
from everstep.state.manifest import SCALARS, Tagged

_NUMBERED = (tags.InstanceTag, tags.SharedTag)
# Where the values of several ranks meet, a rank's numbers begin at a multiple of this.
_NUMBERS_PER_RANK = 1 << 32


def is_numbered(value: Any) -> bool:
    return type(value) is Tagged and type(value.tag) in _NUMBERED


def is_reference(value: Any) -> bool:
    if not is_numbered(value):
        return False
    return value.content is None if type(value.tag) is tags.SharedTag else not value.content


def of_rank(value: Tagged, rank: int) -> Tagged:
    """Return the value with a number that no other rank's object has, if it has a number."""
    if not is_numbered(value):
        return value
    number = value.tag.number + (rank + 1) * _NUMBERS_PER_RANK
    return Tagged(replace(value.tag, number=number), value.content)


def definitions_in(value: object) -> dict[int, Tagged]:
    """Return the first definition of each number."""
    definitions: dict[int, Tagged] = {}
    for it in _occurrences_in(value):
        if not is_reference(it):
            definitions.setdefault(it.tag.number, it)
    return definitions


def referenced_by(value: object, state: object) -> list[Tagged]:
    """Return the definitions in `state` to which the value refers, directly or through others."""
    numbers = _references_in(value)
    definitions = definitions_in(state) if numbers else {}
    found = []
    while numbers:
        if (definition := definitions.pop(numbers.pop(), None)) is not None:
            found.append(definition)
            numbers |= _references_in(definition)
    return found


def with_defining_entries(names: Iterable[str], state: Mapping[str, object]) -> list[str]:
    """Return these names of a state's entries, and those of the entries that they depend on."""
    needed = list(names)
    if state.keys() <= set(needed):
        return needed
    owners: dict[int, str] = {}
    # The list grows while this runs over it.
    for name in needed:
        value = state.get(name)
        if missing := _references_in(value) - definitions_in(value).keys():
            owners = owners or {it: key for key in state for it in definitions_in(state[key])}
            needed += sorted({owners[it] for it in missing & owners.keys()}.difference(needed))
    return needed


def counterparts(saved: Any, current: Any) -> Iterator[tuple[int, object]]:
    """Yield the number of each reference outside all instances, and the script's value there."""
    if is_reference(saved) and current is not None:
        yield saved.tag.number, current
    elif type(saved) is Tagged and type(current) is Tagged:
        yield from counterparts(saved.content, current.content)
    elif isinstance(saved, dict) and isinstance(current, dict):
        if not SCALARS.issuperset(map(type, saved.values())):
            for key, member in saved.items():
                yield from counterparts(member, current.get(key))
    elif isinstance(saved, list | tuple) and isinstance(current, list | tuple):
        for member, own in zip(saved, current, strict=False):
            if type(member) not in SCALARS:
                yield from counterparts(member, own)


def _references_in(value: object) -> set[int]:
    return {it.tag.number for it in _occurrences_in(value) if is_reference(it)}


def _occurrences_in(value: Any) -> Iterator[Tagged]:
    if type(value) is Tagged:
        if is_numbered(value):
            yield value
        yield from _occurrences_in(value.content)
    elif isinstance(value, dict | list | tuple | collections.deque):
        members = value.values() if isinstance(value, dict) else value
        if not SCALARS.issuperset(map(type, members)):
            for member in members:
                yield from _occurrences_in(member)
