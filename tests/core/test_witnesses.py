"""Whose weights are right, among members of which some have only just copied theirs."""

import itertools

import pytest

from everstep.core.witnesses import NEWCOMER_STEPS, outvoted, veterans_among


def wrong_results_on_flips(rule):
    """Try each way in which up to 4 joiners copy from up to 5 members, of which one is wrong."""
    for members, joiners in itertools.product(range(2, 6), range(5)):
        donors = ["flipped"] + ["right"] * (members - 1)
        for copies in itertools.product(donors, repeat=joiners):
            for survivors in (donors, donors[1:]):
                digests = [*survivors, *copies]
                losers = rule(digests, range(len(survivors)), ())
                flipped = tuple(rank for rank, it in enumerate(digests) if it == "flipped")
                may_stop = members == 2
                if losers != flipped and not (losers is None and may_stop):
                    yield digests


def wrong_results_on_stale_state(rule):
    """Try each way in which up to 4 newcomers go wrong, before or after they were found equal."""
    for veterans, newcomers in itertools.product(range(1, 4), range(1, 5)):
        for theirs in itertools.product(["right", "stale", "staler"], repeat=newcomers):
            digests = ["right"] * veterans + list(theirs)
            wrong = tuple(rank for rank, it in enumerate(digests) if it != "right")
            for compared in range(len(digests) + 1):
                if rule(digests, range(veterans), range(compared)) != wrong:
                    yield digests


def test_one_flip_never_wins_and_two_healthy_witnesses_always_repair_it():
    assert not list(wrong_results_on_flips(outvoted))


def test_no_number_of_newcomers_outvotes_or_stops_the_veterans():
    assert not list(wrong_results_on_stale_state(outvoted))


def test_a_rule_that_takes_joiners_for_witnesses_is_caught():
    def sabotaged(digests, veterans, _):
        return outvoted(digests, veterans, range(len(digests)))

    assert ["flipped", "right", "flipped"] in wrong_results_on_flips(sabotaged)


def test_a_rule_that_takes_witnesses_for_veterans_is_caught():
    def sabotaged(digests, veterans, compared):
        return outvoted(digests, {*veterans, *compared}, compared)

    assert ["right", "stale", "stale"] in wrong_results_on_stale_state(sabotaged)


def test_newcomers_that_were_found_equal_decide_between_veterans_but_not_against_all():
    assert outvoted("aba", [0, 1], [2]) == (1,)
    assert outvoted("abccc", [0, 1], [2, 3, 4]) is None


@pytest.mark.parametrize(
    ("joined_at", "step", "veterans"),
    [
        ([0, 0, 10], 11, {0, 1}),
        ([50, 10], 60, {1}),
        ([0, 10, 11], 10 + NEWCOMER_STEPS, {0, 1}),
    ],
)
def test_a_newcomer_becomes_a_veteran_with_time_or_when_all_before_it_have_left(
    joined_at, step, veterans
):
    assert veterans_among(joined_at, step) == veterans
