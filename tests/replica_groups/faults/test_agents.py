"""What a node's agent knows of its workers, told to the lighthouse: ends, silence that is no death, and kills."""

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from everstep.core.events import EventKind
from everstep.core.types import Cause, worker_name
from tests.replica_groups.faults.agent import StandInAgent, name_of, token_of
from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_same_bits
from tests.support.kit.outage import OutageJob
from tests.support.processes import Spawner

SOON_S = 5.0  # on a machine that does other things, too


def start_with_tokens(job: Job, plans: dict[int, dict[str, Any]] | None = None) -> list[Running]:
    for group in range(job.groups):
        job.start(group, agent_token=token_of(group), **(plans or {}).get(group, {}))
    return list(job.running.values())


def notices(member: Running) -> list[float]:
    return [
        at
        for line, at in zip(member.logs, member.logged_at, strict=True)
        if line.startswith("notice")
    ]


def failures(job: Job) -> list[tuple[str, Cause | None, str]]:
    failed = [event for event in job.events() if event.kind is EventKind.MEMBER_FAILED]
    return [(event.replica_id, event.cause, event.evidence) for event in failed]


@pytest.mark.timed
def test_a_death_that_an_agent_reports_is_noticed_at_once_while_the_process_still_exists() -> None:
    """The kernel takes its time to free what it held."""
    with Job(3, heartbeat_timeout_s=20.0) as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        agent.watch(*everyone)
        victim, survivors = everyone[1], [everyone[0], everyone[2]]
        job.until_steps(everyone, 10)
        reported_at = agent.report_end(victim, "SIGKILL")
        job.until(lambda: all(notices(m) for m in survivors), "the others are told")
        took_s = max(notices(m)[0] for m in survivors) - reported_at
        assert took_s < SOON_S, took_s  # 2 to 10 ms where there is a processor to run on
        victim.process.kill()
        job.until(
            lambda: all(m.participants == 2 for m in survivors), "the others continue without it"
        )
        job.stop(survivors)
        assert_nothing_lost(survivors)
        assert_same_bits(survivors)
        assert failures(job) == [("1", Cause.PROCESS_EXITED, "SIGKILL")]


@pytest.mark.soak
@pytest.mark.parametrize("stall_s", [2.0, 5.0])
def test_a_call_that_holds_the_gil_past_the_timeout_evicts_nobody_whom_an_agent_confirms_alive(
    stall_s: float,
) -> None:
    timeout_s = 2.0 if stall_s > 2.0 else 1.0
    with Job(3, heartbeat_timeout_s=timeout_s) as job, StandInAgent(job.address) as agent:
        # Not in its first steps, where others would continue without it: a heartbeat has said so by
        # then.
        stalls = {
            "forward_s": 0.05,
            "stall_at_step": 32,
            "stall_s": stall_s,
            "stall_holds_gil": True,
        }
        everyone = start_with_tokens(job, {1: stalls})
        agent.watch(*everyone)
        job.until_steps(everyone, 40)
        job.stop()
        assert not [
            line for member in everyone for line in member.logs if line.startswith("notice")
        ]
        assert not failures(job)
        assert_nothing_lost(everyone)
        # others may be slow
        answers = [state for worker, state in agent.asked if worker == name_of(everyone[1])]
        assert answers
        assert set(answers) <= {"R", "S", "D"}
        assert len(answers) <= 2 * stall_s / timeout_s + 3  # on demand: twice a timeout


@pytest.mark.timed
def test_a_stopped_process_is_evicted_in_time_and_ended_by_its_agent() -> None:
    with Job(3, heartbeat_timeout_s=1.0) as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        agent.watch(*everyone)
        victim, survivors = everyone[1], [everyone[0], everyone[2]]
        job.until_steps(everyone, 10)
        assert victim.process.pid is not None
        stopped_at = time.monotonic()
        os.kill(victim.process.pid, signal.SIGSTOP)
        job.until(lambda: all(notices(m) for m in survivors), "the others are told", 10)
        took_s = max(notices(m)[0] for m in survivors) - stopped_at
        assert took_s < SOON_S, took_s
        job.until_exited(victim)
        victim.process.join(10)
        assert victim.process.exitcode == -signal.SIGKILL
        assert agent.wait_killed(10)
        assert agent.killed == [name_of(victim)]
        job.until(
            lambda: all(m.participants == 2 for m in survivors), "the others continue without it"
        )
        job.stop(survivors)
        assert_nothing_lost(survivors)
        assert [(group, cause) for group, cause, _ in failures(job)] == [("1", Cause.SILENT)]


@pytest.mark.soak
def test_a_process_that_was_evicted_while_its_agent_was_down_is_ended_when_the_agent_is_back() -> (
    None
):
    with Job(2, heartbeat_timeout_s=1.0) as job:
        survivor, victim = start_with_tokens(job)
        job.until_steps([survivor, victim], 10)
        assert victim.process.pid is not None
        os.kill(victim.process.pid, signal.SIGSTOP)
        job.until(lambda: survivor.participants == 1, "the other continues without it", 10)
        with StandInAgent(job.address) as agent:
            agent.watch(victim)
            assert agent.wait_killed(10)
        job.until_exited(victim)
        job.stop([survivor])


def test_a_report_of_another_process_that_has_the_same_token_changes_nothing() -> None:
    """A child that inherits EVERSTEP_WORKER and makes a Manager is not the process that the agent started."""
    with Job(2) as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        another = worker_name(token_of(1), os.getpid())
        agent.client.worker_started(another)
        job.until_steps(everyone, 5)
        agent.client.worker_ended(another, "SIGKILL")
        job.until_steps(everyone, everyone[0].step + 10)
        job.stop()
        assert not failures(job)


@pytest.mark.timed
def test_the_death_of_any_rank_fails_its_group_at_once() -> None:
    with Job(2, ranks=2, heartbeat_timeout_s=20.0) as job, StandInAgent(job.address) as agent:
        for group in range(2):
            job.start_team(
                group, {rank: {"agent_token": token_of(group, rank)} for rank in range(2)}
            )
        agent.watch(*job.everyone())
        job.until_steps(job.everyone(), 8)
        victim, others = job.team[1][1], job.team[0]
        reported_at = agent.report_end(victim, "out of memory")
        job.until(lambda: bool(notices(others[0])), "the other group is told")
        took_s = notices(others[0])[0] - reported_at
        assert took_s < SOON_S, took_s
        victim.process.kill()
        job.until(lambda: all(m.participants == 1 for m in others), "it continues")
        job.until_team_fails(1)
        job.stop(others)
        assert failures(job)[0] == ("1", Cause.PROCESS_EXITED, "rank 1: out of memory")


@pytest.mark.soak
def test_a_lighthouse_that_is_started_again_hears_from_the_agents_what_runs(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        agent.watch(*everyone)
        victim, survivors = everyone[1], [everyone[0], everyone[2]]
        job.until_steps(everyone, 5)
        job.kill_lighthouse()
        job.start_lighthouse()
        # A link alone does not say whose it is.
        job.until(
            lambda: sum(m["connected"] for m in job.status().get("members", ())) == 3,
            "all said Hello",
        )
        job.until(lambda: agent.client.is_open, "so did their agent")
        assert victim.process.pid is not None
        os.kill(victim.process.pid, signal.SIGSTOP)
        job.until_exited(victim)
        assert agent.wait_killed(10)
        assert agent.killed == [name_of(victim)]
        job.until(
            lambda: all(m.participants == 2 for m in survivors), "the others continue without it"
        )
        job.stop(survivors)
        assert_nothing_lost(survivors)
        assert "state T" in failures(job)[0][2]


@pytest.mark.soak
def test_a_process_that_stopped_while_there_was_no_lighthouse_is_ended_by_its_agent(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        agent.watch(*everyone)
        victim, survivors = everyone[1], [everyone[0], everyone[2]]
        job.until_steps(everyone, 5)
        job.kill_lighthouse()
        assert victim.process.pid is not None
        os.kill(victim.process.pid, signal.SIGSTOP)
        job.start_lighthouse()
        job.until_exited(victim)
        assert agent.wait_killed(10)
        assert agent.killed == [name_of(victim)]
        job.until(
            lambda: all(m.participants == 2 for m in survivors), "the others continue without it"
        )
        job.stop(survivors)
        assert_nothing_lost(survivors)


def test_a_job_whose_processes_end_well_has_no_failure_whatever_their_agents_report() -> None:
    with Job(2) as job, StandInAgent(job.address) as agent:
        everyone = start_with_tokens(job)
        agent.watch(*everyone)
        job.until_steps(everyone, 10)
        job.stop()
        for member in everyone:
            agent.client.worker_ended(name_of(member), "exit code 0", is_clean=True)
        assert not failures(job)
