"""A restartable function's attempts: who begins, ends and finishes with whom, at the time that the tests say."""

from hypothesis import given
from hypothesis import strategies as st

from everstep.core.restarts.attempt_coordinator import (
    AttemptCoordinator,
    Begin,
    End,
    Failed,
    Finished,
    FromRank,
    Over,
    Ready,
    Send,
    StoreAt,
    Terms,
    ToRank,
)

TERMS = Terms(size=3, min_ranks=2, join_timeout_s=60.0, end_timeout_s=10.0)


def _running(terms: Terms = TERMS) -> AttemptCoordinator:
    coordinator = AttemptCoordinator(terms, 0.0)
    begun = [coordinator.receive(rank, Ready(), 1.0) for rank in range(terms.size)]
    assert begun[-1] == _to_all(Begin(0, (0, 1, 2)), 0, 1, 2)
    return coordinator


def _to_all(message: ToRank, *ranks: int) -> list[Send]:
    return [(rank, message) for rank in ranks]


def test_nobody_begins_before_all_are_ready() -> None:
    coordinator = AttemptCoordinator(TERMS, 0.0)
    assert coordinator.receive(2, Ready(), 1.0) == []
    assert coordinator.receive(0, Ready(), 2.0) == []
    assert coordinator.receive(1, Ready(), 3.0) == _to_all(Begin(0, (0, 1, 2)), 0, 1, 2)


def test_a_failure_ends_the_others_once_and_all_begin_again() -> None:
    coordinator = _running()
    assert coordinator.receive(1, Failed("bad record"), 2.0) == _to_all(
        End("rank 1: bad record"), 0, 2
    )
    assert coordinator.receive(2, Failed("connection closed"), 2.0) == []
    assert coordinator.receive(1, Ready(), 2.1) == []
    assert coordinator.receive(2, Ready(), 2.1) == []
    assert coordinator.receive(0, Ready(), 2.2) == _to_all(
        Begin(1, (0, 1, 2), "bad record", 1), 0, 1, 2
    )


def test_a_lost_rank_is_the_cause_also_where_others_failed_for_it_first() -> None:
    coordinator = _running()
    coordinator.receive(0, Failed("connection closed"), 2.0)
    coordinator.lose(2, 2.0)
    coordinator.receive(0, Ready(), 2.1)
    assert coordinator.receive(1, Ready(), 2.1) == _to_all(
        Begin(1, (0, 1), "its process ended", 2), 0, 1
    )


def test_a_rank_that_has_finished_goes_through_the_next_attempt_too() -> None:
    coordinator = _running()
    assert coordinator.receive(0, Finished(), 2.0) == []
    assert coordinator.receive(1, Failed("late"), 2.0) == _to_all(End("rank 1: late"), 0, 2)


def test_a_rank_that_finishes_as_it_is_told_to_end_begins_again() -> None:
    coordinator = _running()
    coordinator.receive(1, Failed("late"), 2.0)
    for rank in (0, 2):
        assert coordinator.receive(rank, Finished(), 2.0) == []
        assert coordinator.receive(rank, Ready(), 2.0) == []
    assert coordinator.receive(1, Ready(), 2.0) == _to_all(Begin(1, (0, 1, 2), "late", 1), 0, 1, 2)


def test_it_is_over_when_the_last_has_finished_and_nothing_follows() -> None:
    coordinator = _running()
    coordinator.receive(0, Finished(), 2.0)
    coordinator.receive(1, Finished(), 2.0)
    assert coordinator.receive(2, Finished(), 2.0) == _to_all(Over(), 0, 1, 2)
    assert [coordinator.lose(rank, 2.1) for rank in range(3)] == [[], [], []]


def test_it_is_over_when_the_only_one_that_had_not_finished_is_lost_as_it_ends() -> None:
    coordinator = _running()
    coordinator.receive(2, Failed("KeyboardInterrupt"), 2.0)
    coordinator.receive(0, Ready(), 2.1)
    coordinator.receive(1, Ready(), 2.1)
    assert coordinator.lose(2, 2.2) == _to_all(Begin(1, (0, 1), "KeyboardInterrupt", 2), 0, 1)


def test_one_that_does_not_leave_its_function_in_time_is_late_and_the_others_continue() -> None:
    coordinator = _running()
    coordinator.receive(1, Failed("bad record"), 2.0)
    coordinator.receive(0, Ready(), 2.1)
    coordinator.receive(1, Ready(), 2.1)
    assert coordinator.next_deadline() == 12.0
    assert coordinator.late(11.9) == []
    assert coordinator.late(12.0) == [2]
    assert coordinator.lose(2, 12.0) == _to_all(Begin(1, (0, 1), "bad record", 1), 0, 1)


def test_too_few_wait_for_one_to_come_back_and_then_time_out() -> None:
    coordinator = _running()
    coordinator.lose(0, 2.0)
    coordinator.lose(1, 2.0)
    assert coordinator.receive(2, Ready(), 3.0) == []
    assert coordinator.next_deadline() == 63.0
    assert coordinator.tick(62.0) == []
    ((rank, over),) = coordinator.tick(63.0)
    assert (rank, over) == (
        2,
        Over("1 more ranks did not join within 60 s; earlier, rank 1: its process ended"),
    )


def test_a_rank_that_comes_back_joins_the_next_attempt() -> None:
    coordinator = _running()
    coordinator.lose(0, 2.0)
    coordinator.receive(1, Ready(), 2.1)
    coordinator.receive(2, Ready(), 2.1)
    assert coordinator.receive(0, Ready(), 9.0) == _to_all(End("rank 0: it is back"), 1, 2)
    coordinator.receive(1, Ready(), 9.1)
    assert coordinator.receive(2, Ready(), 9.1) == _to_all(
        Begin(2, (0, 1, 2), "it is back", 0), 0, 1, 2
    )


def test_ranks_that_never_come_are_named() -> None:
    coordinator = AttemptCoordinator(TERMS, 0.0)
    coordinator.receive(1, Ready(), 1.0)
    assert coordinator.tick(60.0) == [(1, Over("ranks [0, 2] did not join within 60 s"))]


def test_where_the_store_is_goes_to_all_that_run() -> None:
    assert _running().receive(0, StoreAt("h:1"), 2.0) == _to_all(StoreAt("h:1"), 0, 1, 2)


class _Rank:
    """As inprocess/restartable.py behaves: in its function, out of it, or gone; it hears messages later than sent."""

    def __init__(self) -> None:
        self.received: list[ToRank] = []
        self.attempt: int | None = None  # it is in
        self.is_done = False  # it has returned, and waits
        self.is_over = False

    def receive(self) -> list[FromRank]:
        message = self.received.pop(0)
        if isinstance(message, Begin):
            assert self.attempt is None, "it begins before it has left the last attempt"
            self.attempt = message.number
        elif isinstance(message, End) and self.attempt is not None:
            return self.leave()
        elif isinstance(message, Over):
            assert self.is_done, "it is over for one that has not finished"
            self.is_over = True
        return []

    def leave(self) -> list[FromRank]:
        self.attempt, self.is_done = None, False
        return [Ready()]


@given(
    st.lists(
        st.tuples(
            st.integers(0, 3), st.sampled_from(["receive", "receive", "fail", "finish", "die"])
        ),
        max_size=200,
    )
)
def test_whatever_happens_in_whatever_order_all_that_live_finish_the_same_attempt(
    moves: list[tuple[int, str]],
) -> None:
    coordinator = AttemptCoordinator(Terms(size=4), 0.0)
    ranks = {number: _Rank() for number in range(4)}

    def say(number: int, messages: list[FromRank]) -> None:
        for message in messages:
            for to, reply in coordinator.receive(number, message, 0.0):
                if to in ranks:
                    ranks[to].received.append(reply)

    def move(number: int, what: str) -> None:
        rank = ranks.get(number)
        if rank is None:
            return
        runs = rank.attempt is not None and not rank.is_done
        if what == "receive" and rank.received:
            say(number, rank.receive())
        elif what == "fail" and runs:
            say(number, [Failed("it"), *rank.leave()])
        elif what == "finish" and runs:
            rank.is_done = True
            say(number, [Finished()])
        elif what == "die" and len(ranks) > 1 and not rank.is_over:
            del ranks[number]
            for to, reply in coordinator.lose(number, 0.0):
                ranks[to].received.append(reply)

    for number in ranks:
        say(number, [Ready()])
    for number, what in moves:
        move(number, what)
    for _ in range(40):  # no more failures
        for number in [*ranks]:
            move(number, "receive")
            move(number, "finish")
    assert all(rank.is_over for rank in ranks.values())
    assert len({rank.attempt for rank in ranks.values()}) == 1
