"""Failures other than a death: silence, a hung training thread, a held GIL, a request to leave."""

import os
import signal
import time

import pytest

from everstep.core.events import EventKind
from everstep.core.types import Cause
from everstep.exit_codes import ExitCode
from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_same_bits

SOON_S = 5.0  # after the timeout, on a machine that does other things, too


def notices(members: list[Running]) -> list[str]:
    return [line for member in members for line in member.logs if line.startswith("notice")]


def kinds(job: Job, kind: EventKind) -> list[str]:
    return [event.replica_id for event in job.events() if event.kind is kind]


def spent_ms(job: Job, group: str) -> dict[str, int]:
    """By account."""
    found: dict[str, int] = next(
        m["spent_ms"] for m in job.status()["members"] if m["replica_id"] == group
    )
    return found


def is_accounted_for(job: Job) -> bool:
    """Group 1 has recovered, the others have handled its failure, and the job has lost time by both."""
    accounts = {"0": "reconfiguring_ms", "1": "recovering_ms", "2": "reconfiguring_ms"}
    spent = [spent_ms(job, group)[account] for group, account in accounts.items()]
    lost = job.status()["summary"]["lost"]
    return all([*spent, lost["failures and waits"], lost["missing groups"]])


@pytest.mark.timed
def test_a_stopped_group_is_evicted_in_time_and_comes_back_when_it_is_continued() -> None:
    with Job(3, heartbeat_timeout_s=1.0) as job:
        job.start_all()
        everyone = list(job.running.values())
        victim, survivors = job.running[1], [job.running[0], job.running[2]]
        job.until_steps(everyone, 10)
        pid = victim.process.pid
        assert pid is not None
        # The others may be waiting for the victim already when it is stopped.
        stepped_at = min(member.steps[-1]["at"] for member in survivors)
        os.kill(pid, signal.SIGSTOP)
        try:
            job.until(
                lambda: all(m.participants == 2 for m in survivors),
                "the others continue without it",
                10,
            )
            took_s = time.monotonic() - stepped_at
        finally:
            os.kill(pid, signal.SIGCONT)
        assert took_s < SOON_S, took_s
        job.until(
            lambda: all(m.participants == 3 for m in everyone), "it trains with the others again"
        )
        job.until(
            lambda: is_accounted_for(job), "the lighthouse has heard from all where the time went"
        )
        # A survivor's last heartbeat may be from before the failure: a start is reconfiguring, too.
        job.until(
            lambda: all(spent_ms(job, group)["detecting_ms"] for group in ("0", "2")),
            "the survivors have sent a heartbeat since the failure",
        )
        spent = [spent_ms(job, group) for group in ("0", "2")]
        job.stop()
        assert victim.logs
        assert any(line.startswith("evicted") for line in victim.logs)
        assert any(line.startswith("recovered") for line in victim.logs)
        assert_nothing_lost(survivors)
        assert_same_bits(everyone)
        failed = [event for event in job.events() if event.kind is EventKind.MEMBER_FAILED]
        assert [(event.replica_id, event.cause) for event in failed] == [("1", Cause.SILENT)]
        for of_a_survivor in spent:
            assert 200 < of_a_survivor["detecting_ms"] <= took_s * 1e3
            assert of_a_survivor["reconfiguring_ms"] < took_s * 1e3


def test_a_call_that_holds_the_gil_for_a_while_evicts_nobody() -> None:
    with Job(2) as job:
        job.start_all({1: {"stall_at_step": 8, "stall_s": 1.0, "stall_holds_gil": True}})
        everyone = list(job.running.values())
        job.until_steps(everyone, 15)
        job.stop()
        assert not notices(everyone)
        assert_nothing_lost(everyone)


@pytest.mark.soak
def test_a_call_that_holds_the_gil_for_longer_than_the_timeout_costs_its_group_a_recovery_and_no_more() -> (
    None
):
    with Job(3, heartbeat_timeout_s=1.0) as job:
        job.start_all({1: {"stall_at_step": 8, "stall_s": 3.0, "stall_holds_gil": True}})
        everyone = list(job.running.values())
        survivors = [job.running[0], job.running[2]]
        job.until(
            lambda: all(m.participants == 2 for m in survivors),
            "the others continue without it",
            20,
        )
        job.until(
            lambda: all(m.participants == 3 for m in everyone), "it trains with the others again"
        )
        job.stop()
        assert_nothing_lost(survivors)
        assert_same_bits(everyone)


@pytest.mark.timed
def test_a_hung_training_thread_is_found_shown_and_ended() -> None:
    with Job(3, stuck_timeout_s=1.0, stuck_kill_timeout_s=2.0) as job:
        job.start_all({1: {"stall_at_step": 16, "stall_s": 60.0}})
        victim, survivors = job.running[1], [job.running[0], job.running[2]]
        job.until(lambda: victim.is_holding, "it hangs")
        # The test may hear of the hang late. The victim's own reports have the true times, and
        # no wait for it can have begun before its last step but one had ended.
        stepped_at = victim.steps[-2]["at"]
        job.until(
            lambda: all(m.participants == 2 for m in survivors),
            "the others continue without it",
            10,
        )
        took_s = time.monotonic() - stepped_at
        job.until_exited(victim)
        victim.process.join(10)
        assert victim.process.exitcode == ExitCode.STUCK
        assert 1.0 <= took_s < SOON_S, took_s
        job.stop(survivors)
        assert_nothing_lost(survivors)
        failed = [event for event in job.events() if event.kind is EventKind.MEMBER_FAILED]
        assert [(event.replica_id, event.cause) for event in failed] == [("1", Cause.STUCK)]
        assert "no progress for" in failed[0].evidence


@pytest.mark.soak
@pytest.mark.parametrize(
    "plan", [{"stall_at_step": 16, "stall_section": "validation"}, {"stall_at_step": 1}]
)
def test_an_open_section_or_a_first_step_may_take_its_time(plan: dict[str, object]) -> None:
    with Job(2, stuck_timeout_s=1.0) as job:
        job.start_all({1: {"stall_s": 2.0, **plan}})
        everyone = list(job.running.values())
        job.until_steps(everyone, 20)
        job.stop()
        assert not notices(everyone)
        assert_nothing_lost(everyone)


@pytest.mark.soak
def test_the_others_continue_while_a_group_that_rejoins_compiles_its_first_forward_pass() -> None:
    with Job(2) as job:
        job.start_all()
        survivor = job.running[0]
        job.until_steps([survivor], 20)
        job.running[1].process.kill()
        job.until_exited(job.running[1])
        rejoined = job.start(1, holds_first_pass=True)
        job.until(lambda: rejoined.is_holding, "it has joined, and compiles")
        job.until_steps([survivor], survivor.step + 50)
        rejoined.pipe.send("go")
        job.until(
            lambda: survivor.participants == 2 == rejoined.participants, "they train together"
        )
        job.stop()
        assert_nothing_lost([survivor])
        assert_same_bits([survivor, rejoined])


def test_sigterm_lets_a_group_leave_at_a_step_boundary_and_no_step_fails() -> None:
    with Job(3) as job:
        job.start_all()
        everyone = list(job.running.values())
        leaver, others = job.running[1], [job.running[0], job.running[2]]
        job.until_steps(everyone, 8)
        leaver.process.terminate()
        job.until_exited(leaver)
        leaver.process.join(10)
        assert leaver.process.exitcode == 0
        job.until(lambda: all(m.participants == 2 for m in others), "the others continue")
        job.stop(others)
        assert not notices(everyone)
        assert_nothing_lost(everyone)
        assert_same_bits(everyone)
        assert kinds(job, EventKind.MEMBER_LEFT)[:1] == ["1"]
        assert not kinds(job, EventKind.MEMBER_FAILED)
        assert not kinds(job, EventKind.ROUND_OPENED)


def test_sigterm_to_all_ends_the_job_at_once() -> None:
    with Job(2) as job:
        job.start_all()
        everyone = list(job.running.values())
        job.until_steps(everyone, 5)
        for member in everyone:
            member.process.terminate()
        for member in everyone:
            job.until_exited(member)
            member.process.join(10)
            assert member.process.exitcode == 0
        assert_same_bits(everyone)
        assert kinds(job, EventKind.JOB_ENDED)
        assert not kinds(job, EventKind.MEMBER_FAILED)


@pytest.mark.soak
def test_a_group_left_behind_by_a_collective_timeout_needs_no_notice() -> None:
    """EVERSTEP_PROACTIVE_RECOVERY=0: the survivors' own collective has to fail before they continue."""
    with Job(2, heartbeat_timeout_s=1.0) as job:
        options = {"proactive_recovery": False, "collective_timeout_s": 3.0}
        job.start_all({group: {"options": options} for group in (0, 1)})
        everyone = list(job.running.values())
        survivor, victim = everyone
        job.until_steps(everyone, 8)
        pid = victim.process.pid
        assert pid is not None
        stopped_at = time.monotonic()
        os.kill(pid, signal.SIGSTOP)
        try:
            job.until(lambda: survivor.participants == 1, "it continues alone", 20)
            took_s = time.monotonic() - stopped_at
        finally:
            os.kill(pid, signal.SIGCONT)
        assert took_s > 2.5, took_s
        assert any(line.startswith("notice ") for line in survivor.logs)
        assert_nothing_lost([survivor])
