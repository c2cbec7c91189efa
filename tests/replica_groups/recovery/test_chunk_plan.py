"""Which chunk comes from whom: every chunk once, whatever breaks, is slow, or says something else."""

import random
from itertools import pairwise

import pytest

from everstep.state.chunk_plan import RUN_CHUNKS_MAX, ChunkPlan, Work
from everstep.state.manifest import Chunks

TRUE, OTHER = b"true", b"other"


def test_what_the_joiner_has_already_is_compared_and_only_the_rest_is_sent() -> None:
    plan = ChunkPlan(4, 1, held=(0, 1))
    plan.appoint(0)
    for chunk in (2, 3):
        assert plan.claim(0, 0.0) == Work(range(chunk, chunk + 1), is_check=False)
        assert plan.record_intact(0, chunk, TRUE, 0.1)
    assert plan.claim(0, 0.2) == Work(range(2), is_check=True)
    assert plan.record_checked(0, 0, TRUE, TRUE, 0.3)
    assert not plan.record_checked(0, 1, OTHER, TRUE, 0.3)
    assert plan.claim(0, 0.3) == Work(range(1, 2), is_check=False), "it was another one after all"


def test_a_chunk_of_another_donor_counts_once_the_primary_says_the_same() -> None:
    plan = ChunkPlan(2, 2)
    plan.appoint(0)
    for chunk in range(2):
        assert plan.claim(1, 0.0) == Work(range(chunk, chunk + 1), is_check=False)
        assert not plan.record_intact(1, chunk, TRUE, 1.0)
    assert plan.claim(0, 1.0) == Work(range(2), is_check=True)
    assert plan.record_checked(0, 0, TRUE, TRUE, 1.0)
    assert not plan.record_checked(0, 1, TRUE, OTHER, 1.0)
    assert plan.claim(1, 2.0) is None, "only the primary has it"
    assert plan.claim(0, 2.0) == Work(range(1, 2), is_check=False)
    assert plan.record_intact(0, 1, OTHER, 3.0)
    assert plan.is_complete


def test_a_donor_is_slow_when_one_that_has_nothing_to_do_would_be_much_sooner() -> None:
    plan = ChunkPlan(4, 2)
    plan.appoint(0)
    assert plan.claim(1, 0.0) == Work(range(1), is_check=False)
    now = 0.0
    while (work := plan.claim(0, now)) is not None:
        now += 0.01
        plan.record_intact(0, work.chunks.start, TRUE, now)
    assert plan.find_slow_donor(0, now) is None, "it is not slow yet"
    assert plan.find_slow_donor(0, now + 2.0) == 1
    plan.give_back(1)
    assert plan.find_slow_donor(0, now + 2.0) is None
    assert plan.claim(0, now + 2.0) == Work(range(1), is_check=False)


def test_a_donor_that_owes_many_chunks_is_not_slow_for_pausing_a_moment() -> None:
    plan = ChunkPlan(4 * RUN_CHUNKS_MAX, 2)
    plan.appoint(0)
    assert plan.claim(1, 0.0) == Work(range(RUN_CHUNKS_MAX), is_check=False)
    now = 0.0
    while (work := plan.claim(0, now)) is not None:
        for chunk in work.chunks:
            now += 0.001
            plan.record_intact(0, chunk, TRUE, now)
    assert plan.find_slow_donor(0, 0.5) is None
    assert plan.find_slow_donor(0, 1.5) == 1


class _Transfer:
    """A fetch with donors that differ, break, are slow and get lost, as a seed has it."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.count, donors = rng.randrange(1, 60), rng.randrange(1, 5)
        self.truth = [
            [TRUE if rng.random() < 0.9 else b"%d" % n for _ in range(self.count)]
            for n in range(donors)
        ]
        self.have = [TRUE if rng.random() < 0.8 else OTHER for _ in range(self.count)]
        self.plan = ChunkPlan(
            self.count, donors, held=[n for n in range(self.count) if rng.random() < 0.3]
        )
        self.live = list(range(donors))
        self.owed = {number: Work(range(0), is_check=False) for number in self.live}
        self.plan.appoint(0)

    def act(self, number: int, now: float) -> None:
        work, plan, chance = self.owed[number], self.plan, self.rng.random()
        if chance < 0.02 and len(self.live) > 1:
            self.live.remove(number)
            plan.give_back(number)
            del self.owed[number]
            if plan.primary == number:
                plan.appoint(self.live[0])
        elif work.chunks and chance < 0.07:
            plan.give_back(number)
            self.owed[number] = Work(range(0), is_check=False)
        elif work.chunks:
            self._move(number, work, now)
        elif (new := plan.claim(number, now)) is not None:
            writing = [
                chunk
                for other in self.owed.values()
                if not other.is_check
                for chunk in other.chunks
            ]
            assert not set(new.chunks) & set(writing), "no two write at once"
            assert len(new.chunks) <= RUN_CHUNKS_MAX
            self.owed[number] = new
        elif (victim := plan.find_slow_donor(number, now)) is not None:
            if plan.primary == victim:
                plan.appoint(number)
            plan.give_back(victim)
            self.owed[victim] = Work(range(0), is_check=False)

    def _move(self, number: int, work: Work, now: float) -> None:
        """The next of what it owes arrives."""
        chunk, truth = work.chunks.start, self.truth[number]
        self.owed[number] = Work(work.chunks[1:], work.is_check)
        if work.is_check:
            self.plan.record_checked(number, chunk, self.have[chunk], truth[chunk], now)
        elif self.rng.random() < 0.05:
            self.have[chunk] = b"damaged"
            self.plan.record_damaged(number, chunk, now)
        else:
            self.have[chunk] = truth[chunk]
            self.plan.record_intact(number, chunk, truth[chunk], now)


@pytest.mark.parametrize("seed", range(60))
def test_whatever_happens_every_chunk_ends_as_the_primary_has_it_and_no_two_write_at_once(
    seed: int,
) -> None:
    transfer, now = _Transfer(seed), 0.0
    for _ in range(6_000):
        if transfer.plan.is_complete:
            break
        now += transfer.rng.random() * 0.2
        transfer.act(transfer.rng.choice(transfer.live), now)
    assert transfer.plan.is_complete
    assert transfer.have == transfer.truth[transfer.plan.primary]


@pytest.mark.parametrize("seed", range(20))
def test_chunks_cover_the_payload_once_and_a_large_region_shares_none(seed: int) -> None:
    rng, chunk_bytes = random.Random(seed), 1 << 12
    sizes = [rng.choice([0, 1, 40, 255, 256, 3000, 4096, 9000]) for _ in range(rng.randrange(12))]
    chunks = Chunks(sizes, chunk_bytes)
    pieces = [list(chunks.pieces(index)) for index in range(chunks.count)]
    assert [sum(high - low for _, low, high in chunk) for chunk in pieces] == list(
        map(chunks.size, range(chunks.count))
    )
    assert all(0 < chunks.size(index) <= chunk_bytes for index in range(chunks.count))
    assert all(
        len(chunk) == 1
        for chunk in pieces
        if any(sizes[region] >= chunk_bytes // 16 for region, _, _ in chunk)
    )
    flat = [piece for chunk in pieces for piece in chunk]
    assert all(
        low == 0 if region != before else low == end
        for (before, _, end), (region, low, _) in pairwise(flat)
    )
    assert [
        sum(high - low for at, low, high in flat if at == region) for region in range(len(sizes))
    ] == sizes
