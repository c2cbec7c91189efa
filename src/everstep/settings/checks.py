"""Checks of single values, for the settings in config.py and for the arguments of public classes.

Each check takes the `name` by which the user knows the value, such as an argument or a variable. It
raises a ConfigError that has this name, the value, and what is allowed.
"""

import math
from collections.abc import Collection, Iterable
from typing import cast

from everstep.core.types import JOB_ID_CHARS_MAX
from everstep.errors import ConfigError


def check_duration(name: str, value: object) -> None:
    """Raise ConfigError unless the value is a finite number of seconds above zero."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
        raise ConfigError(
            f"{name}={value!r} is not a valid duration: specify seconds as a finite number above 0"
        )


def check_flag(name: str, value: object) -> None:
    """Accept only True and False: the text "no" would count as true."""
    if not isinstance(value, bool):
        raise ConfigError(f"{name}={value!r} must be True or False")


def check_names(name: str, value: object, of_what: str, example: str) -> None:
    """Accept only a collection of strings."""
    is_collection = isinstance(value, Collection) and not isinstance(value, str)
    if not (is_collection and all(isinstance(it, str) for it in cast(Collection[object], value))):
        raise ConfigError(
            f'{name} must list the names of {of_what}, as in {name}=["{example}"], not {value!r:.80}'
        )


def check_count(name: str, value: object, lowest: int, highest: int) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or not lowest <= value <= highest:
        raise ConfigError(f"{name}={value!r} must be an integer from {lowest} to {highest}")


def checked_range(name: str, first: int, stop: int | None, highest: int) -> range:
    """Return `range(first)` or `range(first, stop)`."""
    bounds = [first] if stop is None else [first, stop]
    # `range` also takes NumPy's integers and tensors, which a script may get from its checkpoint.
    bounds = [it.item() if hasattr(it, "item") else it for it in bounds]
    for bound in bounds:
        check_count(name, bound, 0, highest)
    return range(*bounds)


def check_job_id(name: str, value: str) -> None:
    check_name(f"{name} (EVERSTEP_JOB_ID)", value, JOB_ID_CHARS_MAX)


def check_name(name: str, value: str, chars_max: int) -> None:
    if not 0 < len(value) <= chars_max or not value.isprintable() or value != value.strip():
        raise ConfigError(
            f"{name}={value[:chars_max]!r} must have 1 to {chars_max} printable characters, and "
            "must not begin or end with a space"
        )


def one_or_several[T](names: Iterable[T]) -> tuple[T, ...]:
    """Return the names as a tuple. One text is one name, and not a name for each letter."""
    if isinstance(names, str) and names:
        return (cast(T, names),)
    return tuple(names)
