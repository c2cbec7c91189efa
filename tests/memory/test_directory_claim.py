"""A second job must not take the directory of one that is running."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import everstep as es
from everstep.storage.directory import Directory
from everstep.storage.directory_claim import (
    CLAIMS,
    ClaimLost,
    ClaimWatch,
    DirectoryClaim,
    Phase,
    check_unclaimed,
    read_claims,
    wait_until_free,
)
from everstep.storage.heartbeat import SILENT_S
from everstep.storage.parked_claims import pointer_to
from tests.support.waiting import wait_until

DEADLINE_S = 60.0


@pytest.fixture
def storage(tmp_path):
    return Directory(str(tmp_path)).storage


@pytest.fixture
def claim(storage):
    """Return a function that starts the claim of a job's agent."""
    claims = []

    def start(job, phase=Phase.STARTING):
        claims.append(DirectoryClaim(storage, job, agent=job, warn=print))
        claims[-1].announce(phase)
        claims[-1].start()
        wait_until(lambda: claims[-1].was_made, DEADLINE_S)
        return claims[-1]

    yield start
    for each in claims:
        each.release()


def test_of_two_jobs_that_start_together_exactly_one_gets_the_directory(storage, claim):
    claim("a")
    second = claim("b")
    with ThreadPoolExecutor(1) as pool:
        first_job = pool.submit(wait_until_free, storage, "a", set(), print)
        with pytest.raises(
            es.ConfigError, match=f"another running job uses it .process {os.getpid()}"
        ):
            wait_until_free(storage, "b", set(), print)
        second.release()
        first_job.result(DEADLINE_S)


def test_an_agent_that_was_found_dead_in_one_stage_is_not_awaited_in_the_next(storage, tmp_path):
    (tmp_path / CLAIMS).mkdir()
    (tmp_path / CLAIMS / "a-1f-7@host.running.5").touch()
    (tmp_path / CLAIMS / "a-2f-8@host.running.5").touch()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(wait_until_free, storage, "b", {"1f", "2f"}, print).result(SILENT_S)

    assert not read_claims(storage)


def test_a_job_that_was_taken_for_dead_warns_and_writes_again_once_the_other_is_gone(
    storage, claim, tmp_path
):
    first = claim("a", Phase.RUNNING)
    second = claim("b", Phase.RUNNING)
    for file in tmp_path.glob(f"{CLAIMS}/a-*"):
        file.unlink()
    with pytest.raises(ClaimLost):
        first.check()
    assert "another job has taken" in first.why_lost
    with pytest.raises(ClaimLost):
        check_unclaimed(storage, "a")
    second.check()

    second.release()
    wait_until(lambda: "a" in read_claims(storage), DEADLINE_S)
    first.check()
    assert not first.why_lost


@pytest.mark.soak
def test_a_copy_of_a_running_jobs_directory_is_free(claim, tmp_path, tmp_path_factory):
    claim("a", Phase.RUNNING)
    copy = tmp_path_factory.mktemp("copy") / "run"
    shutil.copytree(tmp_path, copy, copy_function=os.link)
    dead = set()

    wait_until_free(Directory(str(copy)).storage, "b", dead, print)
    assert dead == {"a"}


def test_a_stall_of_the_storage_does_not_expire_a_claim(storage, tmp_path):
    (tmp_path / CLAIMS).mkdir()
    (tmp_path / CLAIMS / "a-1f-7@host.running.5").touch()
    watch, claims = ClaimWatch(), read_claims(storage)
    after_stall = 10 * SILENT_S

    assert watch.note(claims, 0.0) == watch.note(claims, after_stall) == set()
    for second in range(1, int(SILENT_S) + 1):
        dead = watch.note(claims, after_stall + second)
    assert dead == {"1f"}


def test_a_parked_claim_lives_as_long_as_its_anchor_and_not_in_a_copy(claim, storage, tmp_path):
    anchor = claim("a", Phase.RUNNING)
    (tmp_path / "stage-one").mkdir()
    stage = Directory(str(tmp_path / "stage-one")).storage
    parked = DirectoryClaim(stage, "a", agent="a", warn=print)
    parked.start()
    wait_until(lambda: parked.was_made, DEADLINE_S)
    parked.park(pointer_to(storage.url, stage.url))
    wait_until(lambda: [it.split(".")[-2] for it in stage.names(CLAIMS)] == ["parked"], DEADLINE_S)
    shutil.copytree(stage.url, tmp_path / "stage-copy")

    anchor.announce(Phase.LEAVING)
    wait_until(lambda: read_claims(stage)["a"].phase is Phase.LEAVING, DEADLINE_S)
    copied = read_claims(Directory(str(tmp_path / "stage-copy")).storage)["a"]
    assert copied.renewals == copied.paths

    anchor.release()
    assert read_claims(stage)["a"].renewals == copied.renewals
    parked.release()
    assert not read_claims(stage)
