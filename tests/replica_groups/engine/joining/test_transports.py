"""Recovery transports in jobs of real processes: over a process group, over one of the script's own, never over two."""

import os
import signal
from collections.abc import Sequence
from typing import Any

import pytest

from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.messages import AbortCollectives
from everstep.core.types import QuorumId
from everstep.errors import RecoveryFailed, StepInterrupted
from everstep.recovery import Arrival, Snapshot, Transfer
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.recovery.transports import GroupFetch, GroupTransport
from everstep.settings.config import ManagerSettings
from tests.replica_groups.recovery.wires import fetching
from tests.support.kit.job import Job, Running, assert_ranks_agree, assert_same_bits

OVER_GROUP = {"width": 1024, "options": {"recovery_transport": "process_group"}}
WIDTH_OF_CHUNKS = 200_000  # a state of several


def _until_joined(job: Job, members: list[Running], participants: int) -> None:
    job.until(
        lambda: all(m.step > 0 and m.participants == participants for m in members),
        f"all {participants} train together",
    )


def _recoveries(member: Running) -> list[str]:
    return [line for line in member.logs if line.startswith("recovered step=")]


def _no_step_was_lost(survivors: list[Running]) -> bool:
    return all(report["committed"] for member in survivors for report in member.steps)


class DonorThatDies(GroupTransport):
    """With its process, when it is to give the state."""

    def offer(self, snapshot: Snapshot, transfers: Sequence[Transfer]) -> None:
        os.kill(os.getpid(), signal.SIGKILL)


class JoinerThatDies(GroupTransport):
    """With its process, when the first part of the state is there."""

    def fetch(self, transfer: Transfer, arrival: Arrival) -> GroupFetch:
        arrival.verified = lambda index: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore[method-assign]
        return super().fetch(transfer, arrival)


def _over(transport: object) -> dict[str, Any]:
    return {"width": WIDTH_OF_CHUNKS, "options": {"recovery_transport": transport}}


@pytest.mark.soak
def test_two_joiners_take_the_state_over_process_groups_at_once() -> None:
    with Job(2) as job:
        job.start_all(dict.fromkeys(range(2), OVER_GROUP))
        first_members = list(job.running.values())
        job.until_steps(first_members, 3)
        joiners = [job.start(group, seed=group, **OVER_GROUP) for group in (2, 3)]
        members = [*first_members, *joiners]
        _until_joined(job, members, 4)
        job.stop()
        assert_same_bits(members)
        assert _no_step_was_lost(first_members)
        for joiner in joiners:
            (line,) = _recoveries(joiner)
            assert "digest_errors=0" in line


@pytest.mark.soak
def test_a_donor_that_dies_costs_the_joiner_a_new_try_and_nobody_else_anything() -> None:
    with Job(2) as job:
        # Group 0 is the initial donor: the other one gives nothing before there is a second joiner.
        job.start_all({0: _over("process_group"), 1: _over(DonorThatDies())})
        initial_donor, dying = job.running.values()
        job.until_steps([initial_donor, dying], 3)
        joiners = [job.start(group, seed=group, **_over("process_group")) for group in (2, 3)]
        job.until_exited(dying)
        survivors = [initial_donor, *joiners]
        _until_joined(job, survivors, 3)
        job.stop(survivors)
        assert_same_bits(survivors)
        assert _no_step_was_lost([initial_donor])


@pytest.mark.soak
def test_each_rank_of_a_group_takes_its_part_over_a_group_of_its_own() -> None:
    options = {"recovery_transport": "process_group"}
    with Job(2, ranks=2) as job:
        job.start_teams(options=options)
        job.until_steps(job.everyone(), 3)
        job.kill(job.team[1][1])
        job.until_team_fails(1)
        job.until_all_recover(job.start_team(1, options=options))
        job.stop(job.everyone())
        assert_ranks_agree(job)


@pytest.mark.soak
def test_a_joiner_that_dies_in_the_middle_of_the_state_costs_nobody_a_step_and_comes_back() -> None:
    with Job(1) as job:
        job.start_all({0: _over("process_group")})
        (donor,) = job.running.values()
        job.until_steps([donor], 3)
        job.until_exited(job.start(1, seed=1, **_over(JoinerThatDies())))
        rejoined = job.start(1, seed=2, **_over("process_group"))
        _until_joined(job, [donor, rejoined], 2)
        job.stop([donor, rejoined])
        assert_same_bits([donor, rejoined])
        assert _no_step_was_lost([donor])


@pytest.mark.soak
def test_a_member_with_another_transport_is_told_so_and_the_others_continue() -> None:
    with Job(2) as job:
        job.start_all()
        first_members = list(job.running.values())
        job.until_steps(first_members, 3)
        stranger = job.start(2, seed=2, options={"recovery_transport": "process_group"})
        job.until_exited(stranger)
        assert "ConfigError" in stranger.error
        assert "'process_group', the others by 'http'" in stranger.error
        job.stop(first_members)
        assert_same_bits(first_members)
        assert _no_step_was_lost(first_members)


def test_a_fetch_that_begins_when_its_quorum_is_aborted_already_ends_at_once() -> None:
    """Nobody would abort it again, and nobody has what it waits for."""
    with MemberRuntime(
        ManagerSettings(), ReplicaConfig(replica_id="0", nonce="n"), None
    ) as runtime:
        with runtime.changed:
            runtime._perform([AbortCollectives(QuorumId(1, 5))])
        for number, error in ((5, StepInterrupted), (6, RecoveryFailed)):
            fetch = fetching("http://127.0.0.1:1")  # where nobody listens
            with runtime.fetching(fetch, QuorumId(1, number)), pytest.raises(error):
                fetch.run()
