"""The majority among members of which some have only just copied their weights."""

import itertools

from everstep.core.witnesses import outvoted


def wrong_verdicts(rule):
    """Try each way in which up to 4 joiners copy from up to 5 members, of which one is wrong."""
    for members, joiners in itertools.product(range(2, 6), range(5)):
        donors = ["flipped"] + ["right"] * (members - 1)
        for copies in itertools.product(donors, repeat=joiners):
            for survivors in (donors, donors[1:]):
                digests = [*survivors, *copies]
                losers = rule(digests, range(len(survivors)))
                flipped = tuple(rank for rank, it in enumerate(digests) if it == "flipped")
                may_stop = members == 2
                if losers != flipped and not (losers is None and may_stop):
                    yield digests


def test_one_flip_never_wins_and_two_healthy_witnesses_always_repair_it():
    assert not list(wrong_verdicts(outvoted))


def test_a_rule_that_takes_joiners_for_witnesses_is_caught():
    def sabotaged(digests, _):
        return outvoted(digests, range(len(digests)))

    assert ["flipped", "right", "flipped"] in wrong_verdicts(sabotaged)


def test_a_sole_witness_needs_a_second_joiner_to_outvote_the_first():
    assert outvoted("ab", [0]) is None
    assert outvoted("aba", [0]) == (1,)
