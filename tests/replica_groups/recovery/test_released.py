"""What a fetch took memory for is free when it has ended and its result is gone, without a garbage collection."""

import contextlib
import gc
import threading
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from everstep.errors import RecoveryFailed
from everstep.recovery import Arrival, Snapshot
from everstep.replica_groups.recovery.http_fetch import Fetch
from everstep.state.manifest import Manifest
from tests.replica_groups.recovery.wires import Proxy, Tamper, donors, fetching, serving, state_of

CHUNK_BYTES = 1 << 16
MIB = 4.0


class Watched(Arrival):
    """Knows which of the buffers that it took are still there."""

    def __init__(self) -> None:
        super().__init__()
        self._taken: list[weakref.ref[Any]] = []

    def begin(self, manifest: bytes | bytearray | Manifest) -> None:
        super().begin(manifest)
        self._taken += [weakref.ref(region) for region in self._regions]

    @property
    def taken(self) -> int:
        return len(self._taken)

    @property
    def held(self) -> int:
        return sum(taken() is not None for taken in self._taken)


@pytest.fixture(autouse=True)
def no_collection() -> Iterator[None]:
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def dying_at(size: int) -> Tamper:
    """A source that is gone for good when it has sent so much."""
    dead = threading.Event()

    def tamper(offset: int, data: bytes) -> bytes | None:
        if offset > size:
            dead.set()
        return None if dead.is_set() else data

    return tamper


def test_of_a_fetch_that_failed() -> None:
    arrival = Watched()
    with (
        serving(Snapshot.lend(state_of(MIB), CHUNK_BYTES)) as (_, url),
        Proxy(url, dying_at(1 << 20)) as proxy,
    ):
        fetch = fetching(proxy.url, arrival=arrival, retries=0)
        with contextlib.suppress(RecoveryFailed):
            fetch.run()
    assert fetch.report.lost
    assert arrival.taken
    assert not arrival.held


def test_of_a_fetch_that_lost_a_donor() -> None:
    arrival, state = Watched(), state_of(MIB)
    with donors(state, state) as ((_, url), (_, other)), Proxy(url, dying_at(1 << 18)) as proxy:
        fetch: Fetch = fetching(proxy.url, other, arrival=arrival)
        there: dict[str, Any] | None = fetch.run()
        assert there is not None
        there = None
    assert arrival.taken
    assert not arrival.held
