"""Whom to evict when no process group can be built, and for how long."""

import pytest

from everstep.core.lighthouse.state.broken_paths import PAUSE_MAX_S
from everstep.core.lighthouse.state.failed_builds import FORGIVEN_AFTER_S, FailedBuild, FailedBuilds
from everstep.core.types import MemberId

A, B, C, D = (MemberId(name, number) for number, name in enumerate("abcd", start=1))
PAUSE_S = 10.0


class Answer:
    def __init__(self, member, has_state, step):
        self.member, self.has_state, self.step = member, has_state, step


def evicted(builds, reporter, holders, joiners=(), now=0.0, step=5, leaving=()):
    reports = [Answer(member, member in holders, step) for member in (*holders, *joiners)]
    blamed = builds.check(FailedBuild(reporter, "no device"), reports, leaving, now)
    return {it.member: it.pause_s for it in blamed}


def test_a_joiners_pauses_grow_though_steps_of_minutes_lie_between_its_tries():
    builds = FailedBuilds(PAUSE_S)
    pauses = [evicted(builds, C, [A, B], [C], now=900.0 * n, step=n).get(C) for n in range(9)]
    assert pauses == [None, 10, 20, 40, 80, 160, 320, PAUSE_MAX_S, PAUSE_MAX_S]


def test_an_old_failure_is_forgiven():
    builds = FailedBuilds(PAUSE_S)
    evicted(builds, C, [A, B], [C])
    assert not evicted(builds, C, [A, B], [C], now=FORGIVEN_AFTER_S + 1)


@pytest.mark.parametrize(("reporter", "blamed"), [(C, C), (A, D)])
def test_of_two_joiners_one_stays_out_so_that_the_other_can_try_alone(reporter, blamed):
    builds = FailedBuilds(PAUSE_S)
    evicted(builds, reporter, [A, B], [C, D])
    assert list(evicted(builds, reporter, [A, B], [C, D])) == [blamed]


def test_a_member_goes_only_after_three_failures_in_a_row_without_a_step():
    builds = FailedBuilds(PAUSE_S)
    for reporter, step in [(A, 5), (A, 5), (B, 5), (A, 5), (A, 5), (A, 6), (A, 6)]:
        assert not evicted(builds, reporter, [A, B, C], step=step)
    assert list(evicted(builds, A, [A, B, C], step=6)) == [A]


def test_half_of_the_holders_stay_whatever_fails():
    builds = FailedBuilds(PAUSE_S)
    holders = [A, B, C, D]
    for _ in range(20):
        removed = evicted(builds, holders[0], holders)
        holders = [member for member in holders if member not in removed]
    assert holders == [C, D]


def test_the_state_is_not_left_to_a_member_that_is_leaving():
    builds = FailedBuilds(PAUSE_S)
    assert not any(evicted(builds, A, [A, B], leaving=[B]) for _ in range(10))
