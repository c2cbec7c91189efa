"""The default hang timeout of a restartable function follows the length of its steps."""

import pytest

from everstep.core.hangs.learning import HALF_LIFE_FACTOR
from everstep.inprocess.progress import Progress
from everstep.inprocess.restartable import restartable
from everstep.monitor.beats import here
from everstep.monitor.page import W_BEAT

DEFAULT_S = restartable().hang_timeout_s


class TimedAttempt:
    def __init__(self):
        self.now = 1000.0
        self.progress = Progress(clock=lambda: self.now)

    def computes(self, seconds):
        self.now += seconds
        self.progress.last_at()

    def step(self, seconds):
        self.computes(seconds)
        here.words[W_BEAT] = int(self.now * 1e9)
        self.progress.last_at()


@pytest.fixture
def attempt():
    attempt = TimedAttempt()
    before = here.words[W_BEAT]
    here.words[W_BEAT] = 0
    attempt.progress.note_new_attempt()
    yield attempt
    here.words[W_BEAT] = before


def test_the_first_long_step_raises_the_default_but_no_given_timeout(attempt):
    attempt.step(320)
    assert attempt.progress.timeout_s(DEFAULT_S) == 1600
    assert attempt.progress.timeout_s(300.0) == 300


def test_a_validation_is_remembered_beyond_many_steps_and_fades_as_for_every_detector(attempt):
    attempt.step(200)
    for _ in range(100):
        attempt.step(1)
    assert attempt.progress.timeout_s(DEFAULT_S) > 990
    for _ in range(int(2 * HALF_LIFE_FACTOR * 200 / 10)):
        attempt.step(10)
    assert attempt.progress.timeout_s(DEFAULT_S) == 300


def test_a_hang_does_not_raise_the_timeout_of_the_next_attempt(attempt):
    attempt.step(1)
    attempt.computes(300)
    attempt.progress.note_new_attempt()
    attempt.step(1)
    assert attempt.progress.timeout_s(DEFAULT_S) == 300
