"""The ranks of a joining group fetch one slice each from their donors, and the rest from each other."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from everstep.errors import RecoveryFailed
from everstep.recovery import Arrival, HttpTransport, Place, Snapshot
from everstep.replica_groups.recovery.pieces import LiveSnapshot, Pieces
from everstep.replica_groups.recovery.slices import Slices
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    DEADLINE_S,
    KEY,
    Proxy,
    ToldArrival,
    fetching,
    serving,
)

RANKS = 3
CHUNK_BYTES = 16 << 10
TENSORS = 24
COPIES_BYTES = TENSORS * 2 * CHUNK_BYTES


def state_of(rank, group=0):
    """What is a rank's own shifts the chunks' numbers, and some of it begins alike on all ranks."""
    numbers = CHUNK_BYTES // 4
    return {
        "own": torch.full(((1 + rank) * numbers,), float(rank)),
        "ends differently": torch.cat([torch.zeros(numbers - 1), torch.tensor([float(rank)])]),
        "copies": [torch.arange(2.0 * numbers) + index + group for index in range(TENSORS)],
        "rank": rank,
    }


class Joiner:
    def __init__(self, stack):
        self._stack = stack
        self.servers = [
            stack.enter_context(contextlib.closing(HttpTransport())) for _ in range(RANKS)
        ]
        self._addresses = [server.open(Place(host="127.0.0.1")) for server in self.servers]
        self._threads = stack.enter_context(ThreadPoolExecutor(RANKS))
        self._fetches = []

    def donor(self, rank, group=0):
        return self._stack.enter_context(serving(Snapshot.lend(state_of(rank, group), CHUNK_BYTES)))

    def start(self, rank, *urls, **options):
        slices = Slices(self.servers[rank], self._addresses, rank, KEY)
        fetch = fetching(*(urls or [self.donor(rank)[1]]), slices=slices, **options)
        self._fetches.append(fetch)
        self._stack.callback(fetch.abort)
        return self._threads.submit(fetch.run)

    @property
    def bytes_from_donors(self):
        return sum(sum(fetch.report.bytes_from.values()) for fetch in self._fetches)


@pytest.fixture
def joiner():
    with contextlib.ExitStack() as stack:
        yield Joiner(stack)


def assert_each_has_its_state(fetches):
    for rank, fetch in enumerate(fetches):
        assert_same(state_of(rank), fetch.result(DEADLINE_S))


def test_copies_travel_once_and_what_differs_between_ranks_stays_with_its_rank(joiner):
    assert_each_has_its_state([joiner.start(rank) for rank in range(RANKS)])
    own_chunks = sum(2 + rank for rank in range(RANKS))
    assert joiner.bytes_from_donors == COPIES_BYTES + own_chunks * CHUNK_BYTES


def test_what_the_ranks_hold_already_does_not_travel(joiner):
    fetches = [joiner.start(rank, arrival=Arrival(state_of(rank))) for rank in range(RANKS)]
    assert_each_has_its_state(fetches)
    assert joiner.bytes_from_donors == 0


def test_all_ranks_take_the_state_of_the_same_group_where_the_donors_differ(joiner):
    urls = [[joiner.donor(rank, group)[1] for group in range(4)] for rank in range(RANKS)]
    assert_each_has_its_state([joiner.start(rank, *urls[rank]) for rank in range(RANKS)])


@pytest.mark.parametrize("is_listening", [False, True])
def test_the_donors_send_the_slice_of_a_rank_that_does_not_fetch(joiner, is_listening):
    if not is_listening:
        joiner.servers[2].close()
    assert_each_has_its_state([joiner.start(rank, offer_s=0.0) for rank in range(2)])


def test_a_rank_that_loses_its_primary_takes_no_other_groups_state_and_delays_nobody(joiner):
    doomed, url = joiner.donor(2)
    fetches = [joiner.start(rank, offer_s=0.0) for rank in range(2)]
    arrival = ToldArrival(None, lambda *_: doomed.close())
    last = joiner.start(2, url, joiner.donor(2, group=1)[1], arrival=arrival)
    assert isinstance(last.exception(DEADLINE_S), RecoveryFailed)
    assert_each_has_its_state(fetches)


def test_a_rank_keeps_a_primary_that_stalls(joiner):
    has_stalled = threading.Event()

    def stall_once(offset, data):
        if offset > CHUNK_BYTES:
            has_stalled.wait(2.0)
            has_stalled.set()
        return data

    with Proxy(joiner.donor(0)[1], stall_once) as slow:
        first = joiner.start(0, slow.url, joiner.donor(0, group=1)[1])
        assert_each_has_its_state([first, joiner.start(1), joiner.start(2)])


def test_a_rank_whose_sweep_is_over_serves_its_current_chunks_and_no_stale_ones(joiner):
    def weights(value):
        return {"w": [torch.full((1 << 14,), value) for _ in range(TENSORS)]}

    pieces = Pieces(weights(0.0), {}, Pieces.bulk_in_order)
    written = set()

    with serving(LiveSnapshot.of(weights(1.0), {})) as (_, url):
        for rank, value in {1: 1.0, 2: -1.0}.items():
            joiner.start(rank, url, arrival=Pieces(weights(value), {}, lambda _: ()))

        def look(_, data):
            written.update(weight[0].item() for weight in pieces.expected["w"])
            return data

        with Proxy(url, look) as donor:
            assert_same(weights(1.0), joiner.start(0, donor.url, arrival=pieces).result(DEADLINE_S))
    assert -1.0 not in written
    assert joiner.bytes_from_donors < pieces.report.total_bytes
