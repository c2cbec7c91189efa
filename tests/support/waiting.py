"""The one place where tests poll. Prefer an event, a line of output or a file descriptor; this is the last resort."""

import asyncio
import time
from collections.abc import Callable

POLL_INTERVAL_S = 0.005


def wait_until(
    predicate: Callable[[], object],
    deadline_s: float = 10.0,
    *,
    what: str = "",
    every_s: float = POLL_INTERVAL_S,
) -> None:
    """Return as soon as `predicate()` is true; fail the test after `deadline_s` seconds, saying what was awaited."""
    deadline = time.monotonic() + deadline_s
    while not predicate():
        if time.monotonic() >= deadline:
            raise AssertionError(_complaint(predicate, deadline_s, what))
        time.sleep(every_s)


async def wait_until_async(
    predicate: Callable[[], object], deadline_s: float = 10.0, *, what: str = ""
) -> None:
    """`wait_until` for a coroutine: the loop keeps running meanwhile."""
    deadline = time.monotonic() + deadline_s
    while not predicate():
        if time.monotonic() >= deadline:
            raise AssertionError(_complaint(predicate, deadline_s, what))
        await asyncio.sleep(POLL_INTERVAL_S)


def quickest(measure: Callable[[], float], limit_s: float, attempts: int = 10) -> float:
    """Seconds: the first below the limit, or the shortest of all. On a busy machine any single one may be long."""
    took_s = measure()
    while took_s >= limit_s and attempts > 1:
        attempts -= 1
        took_s = min(took_s, measure())
    return took_s


def _complaint(predicate: Callable[[], object], deadline_s: float, what: str) -> str:
    return f"not within {deadline_s:g} s: {what or getattr(predicate, '__qualname__', predicate)}"
