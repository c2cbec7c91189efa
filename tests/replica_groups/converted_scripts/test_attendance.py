"""How long the collectives before the loop wait for groups that are not running."""

import pytest

from everstep.replica_groups.engine.setup.caller import ABSENT_S, Attendance

GROUPS = 1000


def end_of_wait(here_at):
    """Return the first second at which a collective does without the absent groups."""
    attendance = Attendance()
    needed = [attendance.needed(here_at(now), GROUPS, now) for now in range(7200)]
    return next((now for now, it in enumerate(needed) if it < GROUPS), None)


@pytest.mark.parametrize("failing", [1, 2, 5])
def test_groups_that_fail_at_every_start_do_not_keep_the_job_from_starting(failing):
    def here_at(now):
        """Each runs for 5 s in a minute, at a time of its own."""
        running = sum((now - 11 * group) % 60 < 5 for group in range(failing))
        return GROUPS - failing + running

    # The wait restarts when the first of them returns, which is after a minute.
    assert end_of_wait(here_at) in range(int(ABSENT_S), 60 + int(ABSENT_S) + 10)


def test_groups_that_keep_arriving_are_waited_for():
    assert end_of_wait(lambda now: min(GROUPS, 1 + now // 7)) is None


def test_a_group_that_dies_late_in_the_setup_gets_a_minute_to_rejoin():
    def here_at(now):
        return GROUPS if 30 <= now < 3600 else GROUPS - 1

    assert end_of_wait(here_at) == 3600 + ABSENT_S


def test_the_first_groups_that_a_restarted_lighthouse_hears_do_not_begin_alone():
    attendance = Attendance()
    attendance.needed(GROUPS - 1, GROUPS, 0.0)
    assert attendance.needed(GROUPS - 1, GROUPS, 3600.0) == GROUPS - 1
    assert attendance.needed(3, GROUPS, 3601.0) == GROUPS
