"""A group that the others wait for in every step is named, once; what happens to all of them is nobody's slowness."""

from everstep.core.events import EventKind, Publish
from everstep.core.messages import LOADING, MODEL, Heartbeat
from everstep.core.status.stragglers import Stragglers
from everstep.core.types import Member, MemberId, Quorum, QuorumId

MEMBERS = [MemberId(name, 1) for name in "abcd"]
QUORUM = Quorum(QuorumId(1, 1), tuple(Member(member) for member in MEMBERS))


def run(
    stragglers: Stragglers,
    *computes_ms: int,
    minutes: int = 3,
    quorum: Quorum = QUORUM,
    rank: int | None = None,
) -> list[str]:
    """Steps take as long as the slowest computes; a heartbeat a second. The groups that events name."""
    named = []
    for second in range(minutes * 60 + 5):
        steps = second * 1000 // max(computes_ms)
        for member, ms in zip(MEMBERS, computes_ms, strict=False):
            computed_ms = {LOADING: steps * (ms - 90), MODEL: steps * 90}
            beat = Heartbeat(steps=steps, computed_ms=computed_ms, slowest_rank=rank)
            for effect in stragglers.record_heartbeat(member, beat, quorum, float(second)):
                assert isinstance(effect, Publish)
                assert effect.event.kind is EventKind.GROUP_SLOW
                named.append(effect.event.replica_id)
    return named


def test_a_group_that_computes_longer_than_the_others_for_a_minute_is_named_once() -> None:
    stragglers = Stragglers()
    assert run(stragglers, 100, 101, 130, 99) == ["c"]
    why = (
        "it computes for 130 ms per step, while the others take 100 ms and wait for it; the "
        "difference is in loading data"
    )
    assert stragglers.status() == {"c": why}


def test_either_of_two_groups_is_named_after_the_first_window():
    assert run(Stragglers(), 130, 100, minutes=1) == ["a"]
    assert run(Stragglers(), 100, 130, minutes=1) == ["b"]


def test_a_straggler_is_named_when_a_step_takes_a_minute():
    assert run(Stragglers(), 60_000, 60_000, 75_000, 60_000, minutes=15) == ["c"]


def test_of_a_group_of_several_ranks_the_one_that_holds_the_others_up_is_named() -> None:
    stragglers = Stragglers()
    run(stragglers, 100, 101, 130, 99, rank=5)
    assert stragglers.status()["c"].endswith("in loading data on its rank 5")


def test_nobody_is_slow_when_all_are_about_as_fast() -> None:
    stragglers = Stragglers()
    assert run(stragglers, 100, 105, 103, 99) == []
    assert stragglers.status() == {}


def test_a_new_quorum_begins_with_a_clean_slate() -> None:
    stragglers = Stragglers()
    run(stragglers, 100, 100, 130, 100)
    other = Quorum(QuorumId(1, 2), QUORUM.members)
    assert run(stragglers, 100, 100, 130, 100, minutes=0, quorum=other) == []
    assert stragglers.status() == {}


def test_a_straggler_is_named_within_a_few_steps_of_five_minutes():
    assert run(Stragglers(), 250_000, 250_000, 300_000, 250_000, minutes=20) == ["c"]
