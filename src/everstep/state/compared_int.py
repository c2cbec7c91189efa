"""An integer that reports what it is compared with, as in `while step < stop`."""

from collections.abc import Callable
from typing import Any


class ComparedInt(int):
    """Calls `on_bound` with the right side of each `<` and `>=`. It is saved as a plain int."""

    on_bound: Callable[[object], None]

    def __lt__(self, bound: Any) -> Any:
        self.on_bound(bound)
        return int(self) < bound

    def __ge__(self, bound: Any) -> Any:
        self.on_bound(bound)
        return int(self) >= bound

    def __reduce_ex__(self, protocol: Any) -> Any:
        return int, (int(self),)
