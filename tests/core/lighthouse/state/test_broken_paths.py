"""Whom to evict when two members cannot reach each other, and for how long."""

import pytest

from everstep.core.lighthouse.state.broken_paths import (
    KEPT_MAX,
    PAUSE_MAX_S,
    PROBATION_S,
    BrokenPaths,
)
from everstep.core.types import MemberId

A, B, C, D = (MemberId(name, number) for number, name in enumerate("abcd", start=1))
ALL = (A, B, C, D)
PAUSE_S = 10.0


def evicted_after(
    paths: BrokenPaths,
    *complaints: tuple[MemberId, MemberId],
    now: float = 0.0,
    step: int = 5,
    first: MemberId = A,
) -> dict[MemberId, str]:
    for reporter, peer in complaints:
        paths.complain(reporter, peer)
    return paths.check(ALL, step, now, lambda m: m == first and first is not A)


def test_the_first_round_of_a_pair_is_free_and_the_second_in_a_row_is_not() -> None:
    paths = BrokenPaths(PAUSE_S)
    assert not evicted_after(paths, (A, C))
    why = f"{C} and {A} cannot reach each other; {C} is evicted for 10 s"
    assert evicted_after(paths, (C, A), (A, C), now=5.0) == {C: why}


def test_rounds_of_different_pairs_do_not_add_up() -> None:
    paths = BrokenPaths(PAUSE_S)
    assert not evicted_after(paths, (A, B))
    assert not evicted_after(paths, (C, D), now=1.0)
    assert not evicted_after(paths, (A, C), now=2.0)


@pytest.mark.parametrize(("step", "is_evicted"), [(6, True), (7, False)])
def test_a_round_long_after_the_last_is_in_a_row_unless_steps_were_committed_in_between(
    step: int, is_evicted: bool
) -> None:
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (A, B), step=5)
    assert bool(evicted_after(paths, (A, B), step=step, now=100.0)) is is_evicted


def test_who_is_dead_by_then_is_no_evidence() -> None:
    paths = BrokenPaths(PAUSE_S)
    for now in (0.0, 1.0, 2.0):
        paths.complain(A, B)
        assert paths.check((A, C, D), 5, now, lambda _: False) == {}


def test_one_that_is_cut_off_from_all_does_not_cost_the_others_their_place() -> None:
    """Whoever was first to complain: it is the others' complaints, too, that it is part of."""
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (A, B), (A, C), (A, D))
    assert list(evicted_after(paths, (A, B), (A, C), (A, D), now=5.0)) == [A]


def test_one_that_is_cut_off_from_all_makes_way_though_it_never_got_to_complain():
    """The first complaint opens a round, which interrupts the probes of all other members."""
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (D, A))
    assert list(evicted_after(paths, (D, A), now=5.0)) == [A]


def test_one_without_state_or_that_is_leaving_makes_way_first() -> None:
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (B, C))
    assert list(evicted_after(paths, (B, C), now=5.0, first=B)) == [B]


def test_pauses_double_while_it_is_on_probation_and_one_complaint_is_enough_then() -> None:
    paths = BrokenPaths(PAUSE_S)
    now, pauses = 0.0, []
    evicted_after(paths, (A, C))
    for _ in range(9):
        assert list(evicted_after(paths, (A, C), now=now)) == [C]
        pause = paths.pause_of("c")
        assert pause is not None
        pauses.append(pause.pause_s)
        now += pause.pause_s
        assert paths.next_deadline() == now
        assert paths.end_pauses(now)
        assert paths.pause_of("c") is None
        assert paths.next_deadline() is None
    assert pauses == [10, 20, 40, 80, 160, 320, PAUSE_MAX_S, PAUSE_MAX_S, PAUSE_MAX_S]


def test_after_a_time_without_complaint_everything_begins_anew() -> None:
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (A, C))
    evicted_after(paths, (A, C), now=1.0)
    later = 1.0 + PAUSE_S + PROBATION_S + 1
    assert not evicted_after(paths, (A, C), now=later, step=900)
    assert evicted_after(paths, (A, C), now=later + 5, step=900)
    pause = paths.pause_of("c")
    assert pause is not None
    assert pause.pause_s == PAUSE_S


def test_what_is_remembered_is_bounded() -> None:
    paths = BrokenPaths(PAUSE_S)
    for number in range(KEPT_MAX + 10):
        other = MemberId(f"m{number}", number + 10)
        for now in (number, number + 0.5):
            paths.complain(A, other)
            paths.check((A, other), 5, now, lambda m, other=other: m == other)  # type: ignore[misc]
    assert paths.pause_of("m0") is None
    assert paths.pause_of(f"m{KEPT_MAX + 9}") is not None


def test_the_pause_grows_although_a_group_rejoins_only_after_steps_of_minutes():
    paths = BrokenPaths(PAUSE_S)
    evicted_after(paths, (A, C))
    evicted_after(paths, (A, C))
    assert evicted_after(paths, (A, C), now=600.0, step=7)
    assert paths.pause_of("c").pause_s == 2 * PAUSE_S
