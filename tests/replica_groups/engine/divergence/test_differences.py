"""Weights that differ are found out at the next vote: the odd group recovers; where nobody can be right, all stop."""

import pytest

from everstep.core.events import EventKind, JobEvent
from everstep.exit_codes import ExitCode
from tests.support.kit.job import (
    Job,
    Running,
    assert_nothing_lost,
    assert_ranks_agree,
    assert_same_bits,
)

STEP = 6


def differences(job: Job) -> list[JobEvent]:
    return [event for event in job.events() if event.kind is EventKind.REPLICAS_DIFFER]


def has_recovered(member: Running) -> bool:
    """A recovery alone does not tell, since a group takes its first weights over, too."""
    return (
        sum(line.startswith("recovered step=") for line in member.logs) > 0
        and member.step > STEP
        and member.participants == 3
    )


def test_a_flipped_bit_makes_one_of_three_groups_recover_and_costs_the_others_no_step() -> None:
    with Job(3) as job:
        job.start_all({1: {"flip_at_step": STEP}})
        odd, others = job.running[1], [job.running[0], job.running[2]]
        job.until(
            lambda: any("different weights" in line for line in odd.logs) and odd.step > STEP + 5,
            "it is back",
        )
        job.until(lambda: has_recovered(odd), "it has the others' weights")
        job.stop()
        (event,) = differences(job)
        assert event.replica_id == "1"
        assert (
            "replica group 1 has different weights than the majority: 0.weight of 'model' differs"
            in event.evidence
        )
        assert f"between {STEP - 1} and {STEP}" in event.evidence
        assert_nothing_lost(others)
        assert_same_bits(others)
        flipped = [report for report in odd.steps if report["committed"] and report["step"] > STEP]
        assert flipped
        assert_same_bits([odd, *others])


def test_two_groups_that_differ_stop_and_are_not_started_again() -> None:
    with Job(2) as job:
        job.start_all({1: {"flip_at_step": STEP}})
        members = list(job.running.values())
        job.until(lambda: all(member.has_ended for member in members), "both end")
        for member in members:
            member.process.join(10)
            assert member.process.exitcode == ExitCode.DO_NOT_RESTART
            assert member.error.startswith(
                "ReplicasDiffer: the replica groups 0 and 1 train different models"
            )
            assert member.step == STEP
        (event,) = differences(job)
        assert "0.weight of 'model'" in event.evidence


def test_two_groups_that_differ_continue_with_the_firsts_weights_where_the_script_says_so() -> None:
    with Job(2) as job:
        options = {"on_difference": "level"}
        job.start_all({0: {"options": options}, 1: {"flip_at_step": STEP, "options": options}})
        members = list(job.running.values())
        job.until_steps(members, STEP + 5)
        job.stop()
        assert len(differences(job)) == 1
        assert_nothing_lost(members)
        digests = [{r["step"]: r["digest"] for r in member.steps} for member in members]
        assert [step for step in digests[0] if digests[0][step] != digests[1][step]] == [], (
            "from the next vote on"
        )


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("rank", [pytest.param(0, marks=pytest.mark.soak), 1])
def test_a_flipped_bit_on_one_rank_makes_its_whole_group_recover(rank: int) -> None:
    with Job(3, ranks=2) as job:
        job.start_teams({(1, rank): {"flip_at_step": STEP}})
        job.until(
            lambda: all(has_recovered(member) for member in job.team[1]),
            "both ranks have the others' weights",
        )
        job.stop(job.everyone())
        (event,) = differences(job)
        assert event.replica_id == "1"
        assert_nothing_lost(job.everyone(1))
        assert_ranks_agree(job)
