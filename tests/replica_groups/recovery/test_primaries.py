"""The donor whose digests decide is lost or slow, at moments when no other one can take its place at once."""

import logging
import threading
from typing import Any

import pytest
import torch

from everstep.recovery import Snapshot
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    KEY,
    Proxy,
    Running,
    blank_of,
    fetching,
    serving,
    state_of,
)
from tests.support.waiting import wait_until

CHUNK_BYTES = 1 << 16


def test_a_primary_that_is_lost_before_anybody_else_offers_has_an_heir() -> None:
    """It is lost as its first chunk arrives, before it has told the digests of the many others."""
    state = state_of(64)
    with (
        serving(Snapshot.lend(state, CHUNK_BYTES)) as (first, first_url),
        serving() as (second, second_url),
    ):
        fetch = fetching(
            first_url, second_url, retries=0, on_progress=lambda _done, _total: first.withdraw(KEY)
        )
        with Running(fetch) as running:
            wait_until(lambda: first_url in fetch.report.lost)
            second.serve(Snapshot.lend(state, CHUNK_BYTES))
            running.wait()
    assert running.state is not None, running.error
    assert_same(running.state, state)


def test_whoever_takes_over_from_a_slow_primary_decides_what_the_state_is(
    caplog: pytest.LogCaptureFixture,
) -> None:
    first, second = state_of(4), state_of(4)
    first["rng"], second["rng"] = torch.zeros(5000), torch.ones(5000)
    held, proceed = threading.Event(), threading.Event()
    caplog.set_level(logging.INFO)

    def hold(offset: int, data: bytes) -> bytes:
        if offset > 3 * CHUNK_BYTES and not held.is_set():
            held.set()
            proceed.wait(5.0)
        return data

    with (
        serving(Snapshot.lend(first, CHUNK_BYTES)) as (_, slow_url),
        Proxy(slow_url, hold) as proxy,
    ):
        with serving() as (late, late_url):
            second_snapshot = Snapshot.lend(second, CHUNK_BYTES)

            def offer(_done: int, _total: int) -> None:
                if late.offered(KEY) is None:
                    late.serve(second_snapshot)

            fetch = fetching(
                proxy.url, late_url, expected=blank_of(4) | {"rng": None}, on_progress=offer
            )
            with Running(fetch) as running:
                wait_until(lambda: "is slow" in caplog.text, what="the primary is robbed")
                proceed.set()
                running.wait()
    there: Any = running.state
    assert there is not None, running.error
    assert_same(there, second)


@pytest.mark.soak
def test_a_slow_donor_does_not_become_the_primary_while_a_quick_one_may_come(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Nobody would connect to it, and the fetch would wait for its digests for ever."""
    state = state_of(4)
    held, is_lost, proceed = threading.Event(), threading.Event(), threading.Event()
    caplog.set_level(logging.INFO)

    def hold(offset: int, data: bytes) -> bytes:
        if offset > 3 * CHUNK_BYTES:
            held.set()
            proceed.wait(5.0)
        return data

    with (
        serving(Snapshot.lend(state, CHUNK_BYTES)) as (_, slow_url),
        Proxy(slow_url, hold) as proxy,
    ):
        with serving() as (first, first_url), serving() as (second, second_url):

            def lose_the_first(_done: int, _total: int) -> None:
                if "is slow" in caplog.text and not is_lost.is_set():
                    is_lost.set()
                    first.withdraw(KEY)
                    second.serve(Snapshot.lend(state, CHUNK_BYTES))

            fetch = fetching(
                proxy.url, first_url, second_url, retries=0, on_progress=lose_the_first
            )
            with Running(fetch) as running:
                wait_until(held.is_set, what="the slow one has chunks to send")
                first.serve(Snapshot.lend(state, CHUNK_BYTES))  # not before: it would send them all
                wait_until(is_lost.is_set, what="the slow one is robbed, and the other lost")
                proceed.set()
                running.wait()
    assert running.state is not None, running.error
    assert_same(running.state, state)
