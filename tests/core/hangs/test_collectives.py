"""Which rank a stuck collective is waiting for, given what each rank's flight recorder shows."""

import msgspec
import pytest

from everstep.core.hangs.collectives import Pending, Presence, RankState, diagnose
from everstep.core.hangs.inquiry import VALID_S, Inquiry, NodeRanks
from everstep.monitor.flight_recorder import as_ranges


def pending(members=range(8), **fields):
    usual = {"group": "world", "number": 46, "operation": "all_reduce", "waited_s": 100.0}
    return Pending(members=tuple(as_ranges(members)), timeout_s=600.0, **usual | fields)


def waits(rank, *collectives):
    collectives = collectives or (pending(),)
    entered = {"world": 45} | {it.group: it.number for it in collectives}
    return RankState(rank=rank, line="train.py:88", entered=entered, pending=collectives)


def hangs(rank, **fields):
    return RankState(rank=rank, line="train.py:71", entered={"world": 45}, **fields)


def silent(rank):
    return RankState(rank=rank, presence=Presence.SILENT)


def diagnosis_with(*odd, ranks=range(8), usual=()):
    """Each node has two ranks, and all but the `odd` ones wait in the same collective."""
    states = {rank: waits(rank, *usual) for rank in ranks} | {it.rank: it for it in odd}
    return diagnose(states, {rank: f"node{rank // 2}" for rank in states})


def test_the_rank_that_has_not_arrived_is_named_with_its_node_and_line():
    found = diagnosis_with(hangs(1))
    assert found.text == (
        "ranks 0, 2-7 are waiting in all_reduce #46 (train.py:88). "
        "Rank 1 on node0 has not reached it, and is at train.py:71"
    )
    assert (found.culprits, found.times_out_in_s) == ((1,), 500.0)


PAIR = pending([1, 5], group="pair", number=3, operation="broadcast")
CASES = {
    "silent": ([silent(5)], (5,), "Rank 5 on node2 does not answer"),
    "a missing rank outweighs a silent one": ([silent(5), hangs(2)], (2,), "does not answer"),
    "exited": ([RankState(rank=3, presence=Presence.EXITED)], (3,), "no longer running"),
    "a whole node": ([hangs(2), hangs(3)], (2, 3), "Ranks 2-3 on node1 have not reached it"),
    "two nodes": ([hangs(2), hangs(4)], (), "Ranks 2, 4 on node1, node2 have not"),
    "all have entered": ([], (), "Every rank has entered it"),
    "another collective": ([waits(0, pending(operation="barrier"))], (), "node0 called barrier"),
    "another size": ([waits(7, pending(tensors="Float[3]"))], (), "all_reduce with Float[3]"),
    "a second group": ([waits(1, PAIR), hangs(5)], (5,), "and is in broadcast at train.py:88"),
    "a host that runs ahead": ([waits(1, pending(), PAIR), hangs(5)], (5,), "Rank 5 on node2"),
    "a deadlock of two groups": ([waits(1, PAIR)], (), "and is in broadcast"),
    "a wait that is not recorded": ([hangs(1, call="recv")], (), "is in recv at train.py:71"),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_missing_rank_that_waits_for_nobody_is_blamed(case):
    odd, culprits, words = CASES[case]
    found = diagnosis_with(*odd)
    assert found.culprits == culprits
    assert words in found.text


def test_silence_is_not_blamed_while_a_node_has_not_reported():
    found = diagnosis_with(silent(1), ranks=range(6))
    assert found.culprits == ()
    assert found.text.endswith("No information about ranks 6-7")


def test_the_tensors_of_an_all_to_all_may_differ():
    larger = waits(0, pending(operation="all_to_all", tensors="Float[9]"))
    assert diagnosis_with(larger, hangs(4), usual=[pending(operation="all_to_all")]).culprits == (
        4,
    )


def test_a_collective_that_has_just_begun_is_not_stuck():
    assert diagnosis_with(hangs(1), usual=[pending(waited_s=0.1)]) is None


def test_the_reports_and_the_text_stay_small_with_8000_ranks():
    usual = [pending(range(8000))]
    assert len(msgspec.msgpack.encode(waits(0, *usual))) < 200
    found = diagnosis_with(*map(hangs, range(1, 8000, 7)), ranks=range(8000), usual=usual)
    assert len(found.text) < 250


@pytest.mark.parametrize("ranks", [[3], [0, 8, 16], [0, 1, 2, 8, 9, 10, 31]])
def test_ranges_give_the_same_ranks_back(ranks):
    assert [rank for it in as_ranges(ranks) for rank in range(*it)] == ranks


def test_the_lighthouse_asks_the_other_nodes_only_while_one_has_a_long_wait():
    inquiry = Inquiry()

    def report(state, now):
        ranks = NodeRanks(round="1", nodes=2, ranks=(state,), has_long_wait=bool(state.pending))
        return inquiry.receive(10 + state.rank, f"node{state.rank}", ranks, now)

    assert report(hangs(1), 0.0) is None
    assert report(waits(0, pending([0, 1])), 1.0).diagnosis is None
    assert report(hangs(1), 1.1).diagnosis.culprits == (1,)
    assert report(hangs(1), 1.2) is None
    assert inquiry.link_of_culprit(2.0) == 11
    assert report(hangs(1), 1.0 + VALID_S) is None
    assert inquiry.link_of_culprit(1.0 + VALID_S) is None
