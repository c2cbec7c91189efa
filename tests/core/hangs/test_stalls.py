"""A script without a Manager stops stepping: when that is said, what is said, and when it is overdue."""

import pytest

from everstep.core.hangs.stalls import (
    OVERDUE_BUSY_S,
    Activity,
    LastStep,
    RankSample,
    StallDetector,
    StallPolicy,
)
from everstep.core.node_reports import StepTimes

BACKWARD = ("/env/site-packages/torch/autograd/graph.py", 9, "_engine_run_backward")


def at(line, *inner):
    frames = [*inner, ("/home/train.py", line, "<module>")]
    text = "".join(f'  File "{file}", line {number} in {call}\n' for file, number, call in frames)
    return RankSample(f"Thread 0x1 (most recent call first):\n{text}")


class Ranks:
    """A stall detector and some ranks, which it polls once a second."""

    def __init__(self, count=2, **policy):
        self._policy = StallPolicy(**policy)
        self.names = [f"rank {number}" for number in range(count)]
        self.now = 0.0
        self.activity = Activity.IDLE
        self.launch(StepTimes())

    def launch(self, earlier):
        """Begin an attempt."""
        self.detector = StallDetector(self._policy, earlier)
        self.stepped = LastStep(0, self.now)
        self.detector.note(dict.fromkeys(self.names, self.stepped), self.now)
        return self

    def restart(self):
        return self.launch(self.detector.times)

    def seconds_until_overdue(self, sights):
        for second in range(1, 20_000):
            stall = self.pause(1, lambda _, second=second: sights(second))
            if stall is not None and stall.is_overdue:
                return second
        return None

    def step(self, seconds, steps_per_s=10):
        for _ in range(seconds):
            self.now += 1
            self.stepped = LastStep(self.stepped.steps + steps_per_s, self.now)
            assert not self.detector.note(dict.fromkeys(self.names, self.stepped), self.now)
        return self

    def pause(self, seconds, sights):
        """Return the stall at the last look. `sights` gives what the ranks show at each look."""
        stall = None
        for second in range(seconds):
            self.now += 1
            if self.detector.note(dict.fromkeys(self.names, self.stepped), self.now):
                samples = dict(zip(self.names, sights(second), strict=True))
                stall = self.detector.check(samples, self.activity)
        return stall


def hangs(_):
    return at(19, BACKWARD), at(17)


def validates(second):
    return at(40 + second % 3), at(19, BACKWARD)


def test_the_rank_that_the_others_wait_for_is_named_with_its_line_after_the_limit():
    ranks = Ranks().step(5)
    assert ranks.pause(9, hangs) is None
    stall = ranks.pause(1, hangs)
    assert stall.where == "rank 1 hangs at train.py:17; rank 0 waits at train.py:19"
    assert stall.stacks.startswith("stack of rank 1 ")
    assert "stack of rank 0 " in stall.stacks
    assert (ranks.detector.suspect, stall.is_busy, stall.is_overdue) == ("rank 1", False, False)
    assert ranks.pause(60, hangs).is_overdue


def test_where_no_stack_shows_a_wait_as_on_gpus_the_odd_rank_is_blamed():
    stall = Ranks(4).step(5).pause(10, lambda _: [at(21), at(21), at(17), at(21)])
    assert stall.where == "rank 2 hangs at train.py:17; rank 0, rank 1, rank 3 stand at train.py:21"


GATHERS = ("/env/site-packages/deepspeed/partition.py", 2116, "gather")
READS = ("/env/site-packages/datasets/files.py", 80, "read")


def test_within_one_call_of_a_trainer_the_odd_rank_is_blamed_too():
    sights = [at(50, GATHERS), at(50, READS), at(50, GATHERS)]
    stall = Ranks(3).step(5).pause(10, lambda _: sights)
    assert stall.where == (
        "rank 1 hangs at train.py:50 (files.py:80); rank 0, rank 2 stand at train.py:50 "
        "(partition.py:2116)"
    )


def test_ranks_that_are_busy_in_one_call_are_named_together():
    sights = [at(50, GATHERS), at(50, READS)]
    stall = Ranks().step(5).pause(10, lambda second: sights[:: (-1) ** second])
    assert stall.where == "rank 0, rank 1 are busy at train.py:50"


def test_of_two_ranks_that_stand_the_one_with_fewer_steps_is_blamed():
    detector = StallDetector(StallPolicy(timeout_s=1.0), StepTimes())
    for now in (1.0, 2.0, 3.0):
        detector.note({"rank 0": LastStep(30, 0.5), "rank 1": LastStep(29, 0.4)}, now)
    stall = detector.check({"rank 0": at(45, GATHERS), "rank 1": at(25)})
    assert (detector.suspect, stall.steps) == ("rank 1", 29)


def test_a_first_validation_is_reported_as_busy_and_overdue_only_after_half_an_hour():
    ranks = Ranks().step(5)
    stall = ranks.pause(600, validates)
    assert stall.where.startswith("rank 0 is busy at train.py:4")
    assert (stall.is_busy, stall.is_overdue) == (True, False)
    assert ranks.pause(int(OVERDUE_BUSY_S) - 600, validates).is_overdue


def test_an_upload_that_stands_at_one_line_is_busy_by_what_it_reads():
    ranks = Ranks(1).step(5)
    ranks.activity = Activity.BUSY
    stall = ranks.pause(600, lambda _: [at(60)])
    assert (stall.is_busy, stall.is_overdue) == (True, False)


def test_a_rank_that_waits_for_its_gpu_in_a_recorded_collective_is_not_said_to_hang():
    stall = Ranks().step(5).pause(20, lambda _: [at(21)._replace(is_waiting=True), at(17)])
    assert stall.where == "rank 1 hangs at train.py:17; rank 0 waits at train.py:21"


def test_a_rank_whose_activity_is_unknown_is_reported_with_its_stack_and_is_not_overdue():
    ranks = Ranks(1).step(5)
    ranks.activity = Activity.UNKNOWN
    stall = ranks.pause(600, lambda _: [at(60)])
    assert (stall.is_busy, stall.is_overdue) == (False, False)
    assert "line 60" in stall.stacks


def test_the_second_validation_is_not_reported_since_the_first_was_learned():
    ranks = Ranks().step(5)
    assert ranks.pause(100, validates) is not None
    assert ranks.step(600).pause(100, validates) is None


def test_the_first_steps_have_a_longer_limit_and_are_not_ended_for_stalling():
    ranks = Ranks().step(2, steps_per_s=1)
    assert ranks.pause(59, hangs) is None
    assert not ranks.pause(600, hangs).is_overdue


def test_a_given_timeout_holds_whatever_the_ranks_do():
    ranks = Ranks(timeout_s=100.0).step(5)
    assert not ranks.pause(99, hangs).is_overdue
    assert ranks.pause(1, validates).is_overdue


def test_a_machine_that_was_frozen_makes_no_stall():
    ranks = Ranks().step(5)
    ranks.now += 3600
    assert ranks.pause(1, hangs) is None


def trained(startup_s=100, **policy):
    """Return ranks that have got through a startup of so many seconds, and have trained."""
    ranks = Ranks(**policy)
    ranks.pause(startup_s - 1, validates)
    return ranks.step(5)


def test_a_first_startup_is_looked_at_once_a_minute_and_is_never_overdue():
    ranks = Ranks(timeout_s=15.0)
    looks = [stall for _ in range(7200) if (stall := ranks.pause(1, hangs))]
    assert [stall.for_s for stall in looks] == list(range(60, 7201, 60))
    assert looks[0].where == "rank 1 is at train.py:17; rank 0 waits at train.py:19"
    assert all(stall.has_no_limit and not stall.is_overdue for stall in looks)


def test_a_startup_that_takes_far_longer_than_the_earlier_ones_is_reported_and_overdue():
    ranks = trained().restart()
    assert ranks.pause(499, hangs) is None
    stall = ranks.pause(1, hangs)
    assert stall.where == "rank 1 hangs at train.py:17; rank 0 waits at train.py:19"
    assert stall.is_overdue
    assert not ranks.detector.is_overdue_even_if_busy(stall)


def test_the_limit_doubles_with_each_startup_that_is_ended_until_one_succeeds():
    ranks = trained().restart()
    for limit_s in (500, 1000, 2000):
        assert ranks.seconds_until_overdue(hangs) == limit_s
        ranks.launch(ranks.detector.times_if_ended)
    ranks.pause(199, hangs)
    assert ranks.step(5).restart().seconds_until_overdue(hangs) == 1000


@pytest.mark.parametrize("timeout_s", [None, 15.0])
def test_a_resume_that_reads_gets_half_an_hour_also_after_the_step_of_torchs_loader(timeout_s):
    ranks = trained(startup_s=2, timeout_s=timeout_s).restart().step(1, steps_per_s=1)
    ranks.activity = Activity.BUSY
    assert ranks.seconds_until_overdue(lambda _: [at(9)] * 2) == OVERDUE_BUSY_S


def test_a_startup_is_never_ended_before_a_given_timeout():
    assert trained(timeout_s=3600.0).restart().seconds_until_overdue(hangs) == 3600


def test_a_hang_in_the_first_steps_of_a_restart_is_found_as_soon_as_a_later_one():
    later_s = trained().seconds_until_overdue(hangs)
    assert trained().restart().step(5, steps_per_s=1).seconds_until_overdue(hangs) == later_s < 70


def test_short_attempts_learn_together():
    ranks = Ranks().step(12, steps_per_s=1).restart().step(12, steps_per_s=1)
    assert ranks.seconds_until_overdue(hangs) < 70


def test_a_validation_of_an_earlier_attempt_is_known():
    ranks = trained()
    ranks.pause(100, hangs)
    assert ranks.step(5).restart().step(5).pause(400, hangs) is None


def test_a_compilation_in_the_first_steps_is_expected_again_however_long_ago_it_was():
    ranks = Ranks().step(5, steps_per_s=1)
    ranks.pause(100, hangs)
    ranks.step(100_000)
    assert ranks.detector.limit_s == 10
    assert ranks.restart().step(5, steps_per_s=1).pause(400, hangs) is None


def test_a_rank_that_never_steps_holds_up_no_start():
    detector = trained(startup_s=2).restart().detector
    for now in range(100, 1000):
        assert not detector.note({"rank 0": LastStep(now, now), "rank 1": LastStep(0, 6.0)}, now)


def test_a_rank_whose_first_step_comes_a_moment_later_has_not_stalled_since_its_launch():
    ranks = Ranks(timeout_s=15.0)
    ranks.pause(100, hangs)
    assert not ranks.detector.note({"rank 0": LastStep(1, 101.0), "rank 1": ranks.stepped}, 101.0)
