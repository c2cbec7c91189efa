"""Whether a rank's failure may have been a collective's timeout."""

import pytest

from everstep.core.hangs.recent_steps import RecentSteps

FAST = [20.0, *[0.4] * 30]
SLOW = [900.0, *[60.0] * 30]
CASES = {
    "among fast steps": (FAST, 0.3, False),
    "within a step of a minute": (SLOW, 55, False),
    "in a stall": (FAST, 8, True),
    "in a stall that is shorter than a validation": ([*SLOW, 3000, 60, 60, 60], 600, True),
    "one step after the abort": ([*SLOW, 600], 0.1, True),
    "well after a validation": ([*SLOW, 3000, 60, 60], 10, False),
    "in a long start": ([], 600, True),
    "at once": ([], 1, False),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_failure_after_an_unusual_pause_is_in_a_stall(case):
    pauses, failed_after_s, is_stall = CASES[case]
    recent = RecentSteps(0.0)
    for step in range(1, len(pauses) + 1):
        recent.note(step, sum(pauses[:step]))
    assert recent.was_stalled(sum(pauses) + failed_after_s) is is_stall
