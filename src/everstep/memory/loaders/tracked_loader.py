"""A proxy for a loader that other code iterates, such as a trainer or the script's logger."""

from collections.abc import Callable, Iterator
from typing import Any


class TrackedLoader:
    """Behaves like the loader, also for `isinstance`, but gets its iterators from `iterate`."""

    def __init__(self, loader: Any, iterate: Callable[[Any], Iterator[Any]]) -> None:
        vars(self).update(__wrapped__=loader, _iterate=iterate)

    @property  # type: ignore[misc]  # read-only
    def __class__(self) -> Any:
        return self.__wrapped__.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.__wrapped__.__reduce_ex__(protocol)

    def __len__(self) -> int:
        return len(self.__wrapped__)

    def __iter__(self) -> Iterator[Any]:
        batches: Iterator[Any] = self._iterate(self.__wrapped__)
        return batches


def untracked(loader: Any) -> Any:
    return loader.__wrapped__ if type(loader) is TrackedLoader else loader
