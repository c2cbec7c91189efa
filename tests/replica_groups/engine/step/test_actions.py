"""Each action of a grant is reached by a real death at the point that calls for it."""

import signal
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.kit.job import Job, assert_nothing_lost, assert_same_bits

STEP = 6
TELLS_VOTE = {"tells_vote_at_step": STEP}


def stops_in(point: str) -> dict[str, Any]:
    """The plan of a group that pauses there until `kill_group_1`."""
    return {"die_in": point, "at_step": STEP, "signal": signal.SIGSTOP}


def kill_group_1(job: Job, are_others_there: Callable[[], bool]) -> None:
    """Not before the others are where the test wants them to be when it dies."""
    job.until(
        lambda: job.running[1].is_holding and are_others_there(),
        "all are at their points of the step",
    )
    job.running[1].process.kill()


@pytest.mark.soak(release=True)
def test_commit_without_a_second_vote_when_every_survivor_had_voted_ok() -> None:
    with Job(3) as job:
        job.start_all({0: TELLS_VOTE, 1: stops_in("vote"), 2: TELLS_VOTE})
        survivors = [job.running[0], job.running[2]]
        kill_group_1(job, lambda: all(member.is_holding for member in survivors))
        job.until_steps(survivors, STEP + 3)
        job.stop(survivors)
        assert all(member.granted() == ["commit"] for member in survivors), [
            m.granted() for m in survivors
        ]
        assert_nothing_lost(survivors)
        assert_same_bits(survivors)
        # the victim's gradient counts: everybody held it
        assert survivors[0].steps[STEP - 1]["participants"] == 3


@pytest.mark.soak(release=True)
def test_what_every_script_was_given_stands_when_a_group_dies_between_backward_and_step() -> None:
    with Job(3) as job:
        hold = {"hold_at_step": STEP}
        job.start_all({0: hold, 1: stops_in("clip"), 2: hold})
        survivors = [job.running[0], job.running[2]]
        kill_group_1(job, lambda: all(member.is_holding for member in survivors))
        job.until(
            lambda: all(member.granted() for member in survivors),
            "frozen while holding the gradient",
        )
        assert all(member.granted() == ["go_on"] for member in survivors)
        for member in survivors:
            member.pipe.send("go")
        job.until_steps(survivors, STEP + 3)
        job.stop(survivors)
        assert_nothing_lost(survivors)
        assert_same_bits(survivors)
        assert survivors[0].steps[STEP - 1]["participants"] == 3


@pytest.mark.soak(release=True)
def test_the_kept_gradients_are_reduced_again_when_no_script_was_given_the_average() -> None:
    with Job(3) as job:
        job.start_all({1: stops_in("backward")})
        survivors = [job.running[0], job.running[2]]
        kill_group_1(job, lambda: all(member.step == STEP - 1 for member in survivors))
        job.until_steps(survivors, STEP + 3)
        job.stop(survivors)
        assert all(member.granted() == ["go_on"] for member in survivors), [
            m.granted() for m in survivors
        ]
        assert_nothing_lost(survivors)
        assert_same_bits(survivors)
        assert survivors[0].steps[STEP - 1]["participants"] == 2


def test_abort_on_every_member_when_a_survivor_had_voted_no() -> None:
    with Job(3) as job:
        job.start_all(
            {0: {"object_at_step": STEP, **TELLS_VOTE}, 1: stops_in("vote"), 2: TELLS_VOTE}
        )
        survivors = [job.running[0], job.running[2]]
        kill_group_1(job, lambda: all(member.is_holding for member in survivors))
        job.until_steps(survivors, STEP + 3)
        job.stop(survivors)
        assert all(member.granted()[:1] == ["abort"] for member in survivors), [
            m.granted() for m in survivors
        ]
        objector, other = ([r for r in m.steps if not r["committed"]] for m in survivors)
        assert "the test objects" in objector[0]["why"]
        assert other[0]["why"] == "another member voted no"
        assert_same_bits(survivors)


def test_late_commit_by_who_had_voted_and_did_not_see_the_others_commit() -> None:
    """No state moves: the gradient that it holds is the one that the others applied."""
    with Job(3) as job:
        job.start_all({0: {"lose_vote_at_step": STEP}, 1: stops_in("optimizer")})
        late, other = job.running[0], job.running[2]
        kill_group_1(job, lambda: other.step == STEP)
        job.until_steps([late, other], STEP + 3)
        job.stop([late, other])
        assert late.granted() == ["late commit"], late.granted()
        assert other.granted() == ["go_on"]
        assert_nothing_lost([late, other])
        assert_same_bits([late, other])


@pytest.mark.soak(release=True)
def test_three_groups_with_three_seeds_start_from_the_same_weights() -> None:
    with Job(3) as job:
        job.start_all({g: {"seed": 100 * g} for g in range(3)})
        members = list(job.running.values())
        job.until_steps(members, 5)
        job.stop()
        assert_nothing_lost(members)
        assert_same_bits(members)
        assert sum(any(line.startswith("recovered") for line in m.logs) for m in members) == 2
