"""Several donors at once: all serve, and the state is one donor's, whole, whatever becomes of the others."""

import contextlib
import struct
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import torch

from everstep.errors import RecoveryFailed, StateMismatch, StepInterrupted
from everstep.recovery import Arrival, Snapshot
from everstep.replica_groups.recovery.donor_pool import DonorPool
from everstep.replica_groups.recovery.http_fetch import Fetch
from everstep.state.manifest import DTYPES
from tests.replica_groups.recovery.trees import assert_same, raw_tensor
from tests.replica_groups.recovery.wires import (
    CHUNK_BYTES,
    DEADLINE_S,
    KEY,
    TOKEN,
    Proxy,
    Running,
    blank_of,
    donors,
    fetching,
    flipping,
    serving,
    state_of,
)
from tests.support.waiting import wait_until

MIB = 8.0


def fetch_from(urls: list[str], **fields: Any) -> Fetch:
    return fetching(*urls, **fields)


@contextlib.contextmanager
def together(urls: list[str], **fields: Any) -> Iterator[list[Proxy]]:
    """Sources of the same, of which none gets far with its chunks before all send some."""
    sends: set[str] = set()

    def hold(url: str, offset: int, data: bytes) -> bytes:
        if offset + len(data) > CHUNK_BYTES // 2:
            sends.add(url)
            wait_until(lambda: len(sends) == len(urls), DEADLINE_S)
        return data

    with contextlib.ExitStack() as stack:
        proxies = [Proxy(url, partial(hold, url), **fields) for url in urls]
        yield [stack.enter_context(proxy) for proxy in proxies]


@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_all_donors_serve_stripes_of_one_state(token: bytes) -> None:
    state = state_of(MIB)
    with (
        donors(state, state, state, token=token) as offered,
        together([url for _, url in offered]) as proxies,
    ):
        fetch = fetch_from([proxy.url for proxy in proxies], token=token)
        assert_same(fetch.run(), state)
    assert len(fetch.report.bytes_from) == 3
    assert sum(fetch.report.bytes_from.values()) == MIB * (1 << 20)


def test_a_connection_for_digests_that_breaks_is_made_again() -> None:
    state = state_of(MIB)
    # Digests are asked for only if the second donor has sent a chunk.
    with (
        donors(state, state) as offered,
        together([url for _, url in offered], cut_at=b"/digests/") as proxies,
    ):
        fetch = fetch_from([proxy.url for proxy in proxies])
        assert_same(fetch.run(), state)
        assert any(proxy.has_cut for proxy in proxies)
    assert not fetch.report.lost


def test_where_donors_differ_the_state_is_wholly_that_of_one() -> None:
    states = []
    for number in range(3):
        own = {"rng": torch.full((5000,), number), "name": number, "model": state_of(MIB)["model"]}
        states.append(own)
    with donors(*states) as offered:
        fetch = fetch_from([url for _, url in offered])
        there: Any = fetch.run()
    assert_same(there, states[there["name"]])


def test_a_donor_of_another_layout_is_not_used() -> None:
    state, other = state_of(MIB), {"model": {"w": torch.ones(3)}, "step": 7, "lr": 0.125}
    with donors(state) as ((_, first),), donors(other) as ((late, second),):
        late.withdraw(KEY)

        def offer_late(done: int, _total: int) -> None:
            if done == CHUNK_BYTES:
                late.serve(Snapshot.lend(other))

        fetch = fetching(first, second, expected=blank_of(MIB), on_progress=offer_late)
        assert_same(fetch.run(), state)
    assert list(fetch.report.bytes_from) == [first]


def test_a_donor_that_is_lost_in_the_middle_is_replaced_by_the_others() -> None:
    state = state_of(MIB)
    with donors(state, state, state) as offered:
        urls, dead = [url for _, url in offered], threading.Event()

        def kill(done: int, total: int) -> None:
            if done >= total / 2 and not dead.is_set():
                dead.set()
                offered[0][0].withdraw(KEY)

        fetch = fetching(*urls, on_progress=kill)
        assert_same(fetch.run(), state)
    assert dead.is_set()


def test_the_last_donor_that_is_left_sends_the_rest() -> None:
    state = state_of(MIB)
    with donors(state, state, state) as offered:
        departed: list[int] = []

        def kill(done: int, total: int) -> None:
            for number, share in enumerate((0.2, 0.5)):
                if done >= total * share and number not in departed:
                    departed.append(number)
                    offered[number][0].withdraw(KEY)

        fetch = fetch_from([url for _, url in offered], on_progress=kill)
        assert_same(fetch.run(), state)
    assert departed == [0, 1]


def test_when_all_donors_are_lost_it_fails() -> None:
    state = state_of(64 * MIB)  # more than can be on its way when they go
    with donors(state, state) as offered:

        def kill(done: int, total: int) -> None:
            if done >= total / 2:
                for server, _ in offered:
                    server.withdraw(KEY)

        with pytest.raises(RecoveryFailed):
            fetch_from([url for _, url in offered], on_progress=kill).run()


@pytest.mark.timed
def test_a_donor_that_stalls_is_robbed_of_its_work() -> None:
    state = state_of(MIB)
    with donors(state, state) as offered:
        slow_url, quick_url = offered[0][1], offered[1][1]
        held = threading.Event()

        def hold(offset: int, data: bytes) -> bytes:
            if offset > 3 * CHUNK_BYTES:
                held.set()
                return b""
            return data

        with Proxy(slow_url, hold) as proxy:
            began_at = time.monotonic()
            fetch = fetch_from([quick_url, proxy.url], stall_s=9.0)
            assert_same(fetch.run(), state)
            assert time.monotonic() - began_at < 5.0


def test_a_dropped_primary_never_copies_own_bytes_over_a_chunk_that_was_fetched_since() -> None:
    state, own = state_of(), state_of()
    # The first chunk begins like the donors', so the joiner seems to have it. Its end differs.
    own["model"]["w"].view(-1)[CHUNK_BYTES // 4 - 1] = -1
    has_stalled, is_fetched = threading.Event(), threading.Event()

    class StallsOnce(Arrival):
        """Holds the first primary's thread up, as a busy machine may, until it is dropped."""

        def own_digest(self, index: int) -> bytes:
            if not has_stalled.is_set():
                has_stalled.set()
                wait_until(lambda: self.report.lost, DEADLINE_S)
                # This times out if the other donor waits for this thread, as it must.
                is_fetched.wait(0.5)
            return super().own_digest(index)

        def verified(self, index: int) -> None:
            super().verified(index)
            if index == 0:
                is_fetched.set()

    with donors(state, state) as offered:
        fetch = fetch_from([url for _, url in offered], arrival=StallsOnce(own))
        assert_same(fetch.run(), state)
    assert len(fetch.report.lost) == 1


def test_a_connection_that_breaks_again_and_again_is_resumed() -> None:
    state = state_of(4)
    with donors(state) as ((_, url),):
        with Proxy(url, lambda offset, data: data if offset < 1 << 20 else None) as proxy:
            fetch = fetch_from([proxy.url])
            assert_same(fetch.run(), state)
    assert fetch.report.retries >= 3


def test_a_flipped_bit_is_fetched_again_and_never_loaded() -> None:
    state = state_of(MIB)
    with donors(state, state) as offered, Proxy(offered[0][1], flipping(1 << 17)) as proxy:
        fetch = fetch_from([proxy.url, offered[1][1]])
        assert_same(fetch.run(), state)


def test_a_state_that_does_not_fit_is_refused_whoever_offers_it() -> None:
    with donors(state_of(1), state_of(1)) as offered, pytest.raises(StateMismatch):
        fetch_from(
            [url for _, url in offered],
            expected={"model": {"w": torch.ones(5)}, "step": 1, "lr": 1.0},
        ).run()


def test_what_nobody_expects_on_a_thread_of_the_fetch_is_raised_where_it_is_waited_for() -> None:
    def stumble(*_: int) -> None:
        raise ZeroDivisionError

    with donors(state_of()) as [(_, url)], pytest.raises(ZeroDivisionError):
        fetching(url, on_progress=stumble).run()


def test_an_abort_ends_all_of_it() -> None:
    before = set(threading.enumerate())
    with donors({}, {}) as offered:
        for server, _ in offered:
            server.withdraw(KEY)
        with Running(fetch_from([url for _, url in offered])) as running:
            wait_until(lambda: len(running.fetch.list_fds()) == 2, 10.0)
            running.fetch.abort()
            running.wait()
            assert isinstance(running.error, StepInterrupted)
            assert "everstep-fetch" not in {thread.name for thread in threading.enumerate()}
    # A donor does not join a thread that has closed its connection already.
    wait_until(lambda: set(threading.enumerate()) <= before, what="the donors' threads have ended")


# ---- served, and in place


def test_what_is_served_is_not_copied() -> None:
    state = state_of(1)
    snapshot = Snapshot.lend(state)
    state["model"]["w"][0, 0] = 9.0
    assert bytes(snapshot.chunk(0)[0][:4]) == struct.pack("=f", 9.0)


def test_no_chunk_that_was_read_after_the_offer_ended_is_ever_believed() -> None:
    """The owner continues at any moment; who was reading has all of the old state, or an error."""
    for changed_at in range(0, 64, 7):
        state = state_of(4)
        with serving(Snapshot.lend(state, CHUNK_BYTES)) as (server, url):

            def continue_training(done: int, _total: int) -> None:
                if done >= changed_at * CHUNK_BYTES:  # noqa: B023
                    server.withdraw(KEY)
                    state["model"]["w"].fill_(-1)  # noqa: B023

            fetch = fetching(url, retries=0, on_progress=continue_training)
            try:
                there: Any = fetch.run()
            except RecoveryFailed:
                continue
            assert_same(there["model"]["w"], state_of(4)["model"]["w"])


def test_it_lands_in_the_members_own_tensors_and_loading_copies_nothing() -> None:
    theirs, mine = torch.nn.Linear(300, 200), torch.nn.Linear(300, 200)
    tied = {"a": mine.weight, "b": mine.weight}
    own: dict[str, Any] = {
        "model": mine.state_dict(),
        "tied": tied,
        "extra": torch.zeros(10, 10)[:, 1],
        "optimizer": None,
    }
    state = {
        "model": theirs.state_dict(),
        "tied": {"a": theirs.weight, "b": theirs.weight},
        "extra": torch.ones(10, 10)[:, 1],
        "optimizer": torch.arange(1000),
    }
    with serving(Snapshot.lend(state, CHUNK_BYTES)) as (_, url):
        there: Any = fetching(url, expected=own, in_place=True).run()
    assert_same(there["extra"], torch.ones(10))
    assert torch.equal(mine.weight, theirs.weight)
    assert torch.equal(mine.bias, theirs.bias)
    assert there["model"]["weight"].data_ptr() == mine.weight.data_ptr()
    mine.load_state_dict(there["model"])
    assert torch.equal(mine.weight, theirs.weight)
    assert not own["extra"].any(), "a tensor with gaps is copied by who loads it"


def test_a_view_into_a_larger_storage_is_landed_in_at_its_place() -> None:
    flat = torch.zeros(100, dtype=torch.float64)
    own = {"a": flat[7:20], "b": flat[30:60].view(5, 6)}
    state = {"a": torch.rand(13, dtype=torch.float64), "b": torch.rand(5, 6, dtype=torch.float64)}
    with serving(Snapshot.lend(state, CHUNK_BYTES)) as (_, url):
        assert_same(fetching(url, expected=own, in_place=True).run(), state)
    assert torch.equal(flat[7:20], state["a"])
    assert torch.equal(flat[30:60].view(5, 6), state["b"])
    assert not flat[:7].any()
    assert not flat[20:30].any()


def test_every_dtype_lands_in_the_members_own_tensors() -> None:
    own: dict[str, Any] = {
        name: raw_tensor(dtype, (5, 7), 1) for name, dtype in sorted(DTYPES.items())
    }
    own |= {
        "empty": torch.ones(0, 3),
        "column": torch.zeros(4, 4)[:, 1],
        "transposed": torch.zeros(3, 5).T,
    }
    state = {name: raw_tensor(tensor.dtype, tuple(tensor.shape), 2) for name, tensor in own.items()}
    state["transposed"] = raw_tensor(torch.float32, (3, 5), 2).T
    with serving(Snapshot.lend(state, CHUNK_BYTES)) as (_, url):
        there: Any = fetching(url, expected=own, in_place=True).run()
    assert_same(there, state)
    for name in DTYPES:
        assert_same(own[name], state[name])


def test_a_donor_that_answers_after_the_last_chunk_does_not_undo_the_fetch() -> None:
    manifest = Snapshot.lend(state_of(1.0)).manifest
    pool = DonorPool(["quick", "late"], Arrival(), retries=0)
    quick, late = pool.donors
    pool.add_manifest(quick, manifest, "1")
    while work := pool.next_work(quick):
        for chunk in work.chunks:
            pool.note_intact(quick, chunk, b"checksum")
    pool.note_stopped(quick)
    assert pool.is_complete

    pool.add_manifest(late, manifest, "2")

    assert pool.is_complete
