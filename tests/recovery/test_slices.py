"""The ranks of a joining group fetch one slice each from their donors, and the rest from each other."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from everstep.errors import RecoveryFailed
from everstep.recovery import Arrival, HttpTransport, Place, Snapshot
from everstep.recovery.slices import Slices
from tests.recovery.trees import assert_same
from tests.recovery.wires import DEADLINE_S, KEY, ToldArrival, fetching, serving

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


@pytest.mark.parametrize("has_another_donor", [False, True])
def test_nobody_waits_for_a_rank_whose_donor_ends_amid_the_fetch(joiner, has_another_donor):
    doomed, url = joiner.donor(2)
    urls = [url, joiner.donor(2)[1]] if has_another_donor else [url]
    fetches = [joiner.start(rank, offer_s=0.0) for rank in range(2)]
    last = joiner.start(2, *urls, arrival=ToldArrival(None, lambda *_: doomed.close()))
    if has_another_donor:
        fetches.append(last)
    else:
        assert isinstance(last.exception(DEADLINE_S), RecoveryFailed)
    assert_each_has_its_state(fetches)
