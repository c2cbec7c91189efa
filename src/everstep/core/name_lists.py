"""Writes a list of names into a message."""

from collections.abc import Sequence


def first_names(names: Sequence[str], count_max: int) -> str:
    """Return a text such as "a, b and 3 more"."""
    hidden = len(names) - count_max
    return ", ".join(names[:count_max]) + (f" and {hidden:,} more" if hidden > 0 else "")
