"""The step header: what comes out of everybody's rows, and what that costs with a thousand members."""

import dataclasses
import time

import pytest
import torch

from everstep.core.batches.sample_stream import SampleStream
from everstep.core.types import Member, MemberId, Quorum, QuorumId, RemoteProtocolError
from everstep.replica_groups.engine.reductions.header import ROW_NUMBERS, Contribution, StepHeader

READING_MAX_S = 1e-3  # it takes a tenth of that; as a Python loop over the rows it took 21 ms


def contributions_of(groups: int, ranks: int = 1, rank: int = 0) -> list[Contribution]:
    return [
        Contribution(
            digest=2**62 + i, slot=i * ranks + rank, slots=groups * ranks, draws=2, batch_size=32
        )
        for i in range(groups)
    ]


def reduced(contributions: list[Contribution], dtype: torch.dtype = torch.float32) -> StepHeader:
    """As the first member has it after the reduction."""
    members = tuple(Member(MemberId(f"g{i}", 1)) for i in range(len(contributions)))
    quorum = Quorum(QuorumId(1, 1), members)
    headers = [StepHeader(contribution) for contribution in contributions]
    total = torch.zeros(len(members) * ROW_NUMBERS, dtype=dtype)
    room = torch.empty_like(total)
    for rank, header in enumerate(headers):
        header.write(room, quorum, rank)
        total += room
    headers[0].read(total)
    return headers[0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.int64])
def test_everybody_reads_what_each_has_written(dtype: torch.dtype) -> None:
    written = contributions_of(5)
    header = reduced(written, dtype)
    assert list(header.contributions.values()) == written
    assert [member.replica_id for member in header.contributions] == ["g0", "g1", "g2", "g3", "g4"]
    assert header.digest(b"3") == reduced(written, dtype).digest(b"3")
    assert header.digest(b"3") != header.digest(b"4")
    assert header.digest(b"3") != reduced([*written[:4], Contribution()], dtype).digest(b"3")


def test_the_last_header_of_a_step_is_completed_by_what_a_member_that_died_meanwhile_said_in_the_first() -> (
    None
):
    first, later = contributions_of(3), contributions_of(2)
    later = [dataclasses.replace(it, draws=5) for it in later]
    found = reduced(later).contributions.with_lost_members(reduced(first).contributions)
    assert list(found.values()) == [*later, first[2]]


def test_shares_are_the_same_on_all_ranks_of_a_group_that_drew_as_often() -> None:
    one, other = (
        reduced(contributions_of(3, ranks=2, rank=rank)).contributions for rank in range(2)
    )
    assert one.shares() == other.shares()
    more = contributions_of(3, ranks=2, rank=1)
    more[2] = dataclasses.replace(more[2], draws=3)
    assert one.shares() != reduced(more).contributions.shares()


def test_one_contribution_stands_for_all_where_all_drew_alike() -> None:
    for ranks, rank in ((1, 0), (4, 2)):
        alike = contributions_of(6, ranks, rank)
        assert reduced(alike).contributions.common(ranks) == alike[0]
    first, second, *others = contributions_of(6)
    assert reduced([second, first, *others]).contributions.common(1) is None
    assert reduced(others).contributions.common(1) is None
    assert (
        reduced([first, dataclasses.replace(second, batch_size=7), *others]).contributions.common(1)
        is None
    )
    assert reduced([first]).contributions.common(1) is None, "the others died after it had drawn"
    assert reduced([Contribution()] * 3).contributions.common(1) is None


def test_blocks_without_a_gap_are_committed_as_any_others() -> None:
    streams = [SampleStream(), SampleStream()]
    for numbers in ([0, 2, 3], [0, 1], [0, 1, 2, 3, 4]):
        streams[0].commit(numbers, 4)
        for number in reversed(numbers):  # each leaves a gap before it, but for the first
            streams[1].commit([number], 4)
        assert (streams[0].cursor, streams[0].holes) == (streams[1].cursor, streams[1].holes)


@pytest.mark.parametrize("number", [-1.0, float("nan"), float("inf"), 2.0**21])
def test_a_number_that_nobody_writes_is_refused(number: float) -> None:
    header = reduced(contributions_of(2))
    header.read(torch.full((2 * ROW_NUMBERS,), number))
    with pytest.raises(RemoteProtocolError):
        list(header.contributions.values())


@pytest.mark.timed
def test_reading_a_thousand_members_header_takes_a_fraction_of_a_millisecond() -> None:
    contributions = contributions_of(1000)
    header = reduced(contributions)
    rows = header.contributions._matrix.flatten().float()
    took = []
    for _ in range(50):
        began_at = time.perf_counter()
        header.read(rows)
        header.digest(b"1")
        assert header.contributions.common(1) == contributions[0]
        took.append(time.perf_counter() - began_at)
    assert min(took) < READING_MAX_S
