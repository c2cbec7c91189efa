"""Tests whether the search works on this Python, since each release changes frames and bytecode."""

import contextlib
from collections.abc import Iterator

from everstep.state.found.liveness import flow_of
from everstep.state.inspection.frames import stack


def does_search_work() -> bool:
    """Return whether a sample loop gets exactly its live variables restored."""
    # An unknown interpreter may fail in any way.
    with contextlib.suppress(Exception):
        return _sample_loop(limit=5) == (101, [100], 100)
    return False


def _sample_loop(limit: int) -> tuple[int, list[int], int]:
    count, best, shared, temporary = 0, 0, 0, 0

    def read_shared() -> int:
        return shared

    for item in _restoring_once():
        with contextlib.nullcontext():
            temporary = item + 1
        count, item = count + temporary, 0
        try:
            best = temporary if temporary > limit else int(best)
        except ValueError:
            continue
    return count, [best for _ in range(1)], read_shared()


def _restoring_once() -> Iterator[int]:
    """Set the caller's counters to 100, if exactly the expected variables are live."""
    frame = stack()[-2]
    flow = flow_of(frame.code)
    counters = {"count", "best", "shared"}
    if flow.live(frame.offset) & frame.variables().keys() == counters | {"limit", "read_shared"}:
        for name in counters:
            frame.assign(name, 100)
    yield 0
