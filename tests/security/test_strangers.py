"""Strangers at every open port of a job of real processes, which trains, loses a group and takes it back meanwhile."""

import time
from pathlib import Path

import pytest

from everstep.net.gate import PENDING_MAX
from tests.security.strangers import Strangers
from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_same_bits
from tests.support.proc import open_descriptors, resident_bytes

MEMORY_GROWTH_MAX = 64 << 20
DESCRIPTORS_GROWTH_MAX = 4 * PENDING_MAX  # for each kind of port: the script can still open files
CONTINUES_WITHIN_S = 10.0


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text("a token of this test's own")
    path.chmod(0o600)
    return path


def besiege(token_file: Path, *, idle_max: int, rounds: int) -> None:
    with Job(3, token_file=token_file) as job:
        job.start_all()
        job.until_steps(list(job.running.values()), 10)
        survivors = [job.running[0], job.running[2]]
        before = [held_by(m) for m in survivors]
        with Strangers(job, list(job.running.values()), idle_max) as strangers:
            for _ in range(rounds):
                victim = job.running[1]
                job.until_steps(survivors, survivors[0].step + 10)
                assert victim.process.pid is not None
                victim.process.kill()
                killed_at = time.monotonic()
                job.until_exited(victim)
                job.until(
                    lambda: all(m.participants == 2 for m in survivors), "they continue without it"
                )
                assert time.monotonic() - killed_at < CONTINUES_WITHIN_S
                job.start(1)
                job.until(lambda: all(m.participants == 3 for m in survivors), "it comes back")
                strangers.members = list(job.running.values())
            job.until(lambda: strangers.calls > 10, "the strangers have called")
            after = [held_by(m) for m in survivors]
        job.stop(list(job.running.values()))
        assert not strangers.let_in
        for (memory, descriptors), (memory_before, descriptors_before) in zip(
            after, before, strict=True
        ):
            assert memory - memory_before < MEMORY_GROWTH_MAX
            assert descriptors - descriptors_before < DESCRIPTORS_GROWTH_MAX
        assert_nothing_lost(survivors)
        assert_same_bits(list(job.running.values()))


def held_by(member: Running) -> tuple[int, int]:
    """Its memory in bytes, and its open descriptors."""
    pid = member.process.pid or 0
    return resident_bytes(pid), open_descriptors(pid)


@pytest.mark.timed
def test_strangers_at_every_port_neither_get_in_nor_hold_up_a_new_quorum(token_file: Path) -> None:
    besiege(token_file, idle_max=200, rounds=1)


@pytest.mark.soak
@pytest.mark.timed
def test_two_thousand_silent_connections_and_a_port_scan_do_not_disturb_a_job(
    token_file: Path,
) -> None:
    besiege(token_file, idle_max=2000, rounds=10)
