"""The lighthouse dies, is stopped, or loses its memory, while real groups train."""

import os
import resource
import signal
import time
from pathlib import Path

import pytest

from everstep.errors import ConfigError
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.kit.doomed import POINTS
from tests.support.kit.job import Running, assert_nothing_lost, assert_same_bits
from tests.support.kit.outage import OutageJob
from tests.support.processes import Spawner
from tests.support.relay import Relay

QUICK_POINTS = ("one grant sent",)


def notices(members: list[Running]) -> list[str]:
    return [
        line
        for member in members
        for line in member.logs
        if line.startswith(("notice", "granted", "evicted"))
    ]


def said(member: Running, words: str) -> bool:
    return any(words in line for line in member.logs)


@pytest.mark.soak(release=True)
def test_training_continues_without_a_lighthouse_and_when_it_is_back_nobody_is_disturbed(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job:
        job.start_all()
        veterans = list(job.running.values())
        job.until_steps(veterans, 5)
        before = job.status()
        job.kill_lighthouse()
        at = max(member.step for member in veterans)
        job.until_steps(veterans, at + 50)
        job.start_lighthouse()
        job.until(lambda: job.status().get("links") == 3, "all are back")
        after = job.status()
        assert after["epoch"] > before["epoch"]
        assert before["quorum"] == after["quorum"] == "1.1"
        assert after["history"] == before["history"]
        at = max(member.step for member in veterans)
        job.until_steps(veterans, at + 20)
        assert not notices(veterans)
        assert job.status()["failures"] == 0
        joiner = job.start(3)
        job.until(
            lambda: all(m.participants == 4 for m in [*veterans, joiner]), "a fourth group joins"
        )
        assert not notices(veterans)
        job.kill_group(1)
        survivors = job.living()
        job.until(
            lambda: all(m.participants == 3 for m in survivors),
            "they continue without the one that was killed",
        )
        assert job.status()["quorum"].startswith(f"{after['epoch']}.")
        job.stop()
        assert_nothing_lost([job.running[0], job.running[2]])
        assert not job.violations()


@pytest.mark.soak
def test_a_failure_during_the_outage_is_resolved_when_the_lighthouse_is_back(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job:
        job.start_all()
        job.until_steps(list(job.running.values()), 5)
        job.kill_lighthouse()
        job.kill_group(1)
        survivors = job.living()
        failed = "collective failed"
        job.until(lambda: all(said(m, failed) for m in survivors), "the others notice")
        back_at = time.monotonic()
        job.start_lighthouse()
        job.until(lambda: all(m.participants == 2 for m in survivors), "the others continue")
        took_s = time.monotonic() - back_at
        assert took_s < 20.0, "reconnect_timeout_s and one retry of each link"
        job.start(1)
        job.until(lambda: all(m.participants == 3 for m in job.living()), "it comes back")
        job.stop()
        assert_nothing_lost(survivors)
        assert not job.violations()


@pytest.mark.parametrize(
    "point",
    [
        point if point in QUICK_POINTS else pytest.param(point, marks=pytest.mark.soak)
        for point in POINTS
    ],
)
def test_killed_at_any_point_of_a_round_the_lighthouse_loses_nothing(
    spawn: Spawner, tmp_path: Path, point: str
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job:
        job.start_all()
        job.until_steps(job.living(), 5)
        lighthouse = job.doom(point)
        job.kill_group(1)
        assert lighthouse.wait() == -signal.SIGKILL
        survivors = job.living()
        job.start_lighthouse()
        job.until(lambda: all(m.participants == 2 for m in survivors), "the survivors continue")
        job.start(1)
        job.until(
            lambda: all(m.participants == 3 for m in job.living()),
            "the one that was killed comes back",
        )
        job.stop()
        assert_nothing_lost(survivors)
        assert not job.violations()


@pytest.mark.soak
@pytest.mark.parametrize("point", ["one proposal sent", "one switch sent"])
def test_killed_while_a_group_joins_the_lighthouse_loses_nothing(
    spawn: Spawner, tmp_path: Path, point: str
) -> None:
    with OutageJob(spawn, 2, tmp_path / "state") as job:
        job.start_all()
        veterans = job.living()
        job.until_steps(veterans, 5)
        lighthouse = job.doom(point)
        job.start(2)
        job.until(lambda: not lighthouse.is_alive(), "the lighthouse dies")
        job.start_lighthouse()
        job.until(lambda: all(m.participants == 3 for m in job.living()), "all three train")
        # After a Switch they do so without the lighthouse, which is to be asked at the end.
        job.until(lambda: knows_the_job(job), "the lighthouse has heard of them")
        job.stop()
        assert_nothing_lost(veterans)
        assert not job.violations()


def knows_the_job(job: OutageJob) -> bool:
    try:
        job.events()
    except ConfigError:
        return False
    return True


@pytest.mark.soak
@pytest.mark.parametrize(
    ("stopped_s", "timeout_s"),
    [(1.5, 1.0), (10.0, 2.0)],
    ids=["1.5 s", "10 s"],
)
def test_a_lighthouse_that_is_stopped_and_continued_evicts_nobody(
    spawn: Spawner, tmp_path: Path, stopped_s: float, timeout_s: float
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state", heartbeat_timeout_s=timeout_s) as job:
        job.start_all()
        everyone = list(job.running.values())
        job.until_steps(everyone, 5)
        assert job.lighthouse is not None
        job.lighthouse.kill(signal.SIGSTOP)
        until = time.monotonic() + stopped_s
        try:
            job.until(lambda: time.monotonic() > until, "time passes")
        finally:
            job.lighthouse.kill(signal.SIGCONT)
        until = time.monotonic() + timeout_s + 0.5
        job.until(lambda: time.monotonic() > until, "it could have accused somebody")
        assert job.status()["failures"] == 0
        assert not notices(everyone)
        job.stop()
        assert_nothing_lost(everyone)
        assert_same_bits(everyone)


@pytest.mark.soak
def test_a_journal_that_cannot_be_written_holds_the_round_back_until_it_can(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state") as job:
        job.start_all()
        job.until_steps(job.living(), 5)
        lighthouse = job.lighthouse
        assert lighthouse is not None
        # No file of that process may grow; its log is a pipe.
        _, hard = resource.prlimit(
            lighthouse.pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY)
        )
        job.kill_group(1)
        survivors = job.living()
        line = lighthouse.expect_line("journal not written")
        assert "File too large" in line
        assert "remedy='make it writable; the job waits meanwhile'" in line
        job.until(
            lambda: all(said(m, "cannot write its journal") for m in survivors),
            "the members are told",
        )
        assert not any(m.participants == 2 for m in survivors)
        assert not any(said(m, "granted") for m in survivors)
        resource.prlimit(lighthouse.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, hard))
        job.until(lambda: all(m.participants == 2 for m in survivors), "the round is decided")
        job.stop()
        assert_nothing_lost(survivors)
        assert not job.violations()


@pytest.mark.soak
@pytest.mark.parametrize("journal", ["whole", "touched", "gone"])
def test_the_only_holder_is_heard_late_after_a_rejoin_and_the_trained_weights_stay(
    spawn: Spawner, tmp_path: Path, journal: str
) -> None:
    """Without a journal a new history begins first, and the operator keeps the trained state."""
    with OutageJob(spawn, 2, tmp_path / "state", join_timeout_s=1.0) as job:
        job.start_all()
        job.until(lambda: all(m.participants == 2 for m in job.living()), "both train")
        job.kill_group(1)
        holder = job.start(1)
        job.until(lambda: len(holder.steps) > 20, "it is back")
        job.kill_lighthouse()
        os.kill(holder.process.pid, signal.SIGSTOP)
        job.kill_group(0)
        trained, logs = holder.step, len(holder.logs)
        (file,) = (tmp_path / "state").glob("*.journal")
        if journal == "touched":
            file.chmod(0o660)
        elif journal == "gone":
            file.unlink()
        job.start_lighthouse()
        fresh = job.start(0, seed=99, forward_s=0.01)
        if journal == "gone":
            job.until_steps([fresh], 5)
            os.kill(holder.process.pid, signal.SIGCONT)
            job.until(
                lambda: all(said(m, "`everstep keep 1 --job default") for m in (fresh, holder)),
                "both are told of the choice",
            )
            keeping = spawn(["-m", "everstep.cli", "keep", "1", "--lighthouse", job.address])
            assert keeping.wait() == 0, keeping.output()
        else:
            job.until(lambda: said(fresh, "`everstep drain 1 --job default"), "it is told")
            assert not fresh.steps
            os.kill(holder.process.pid, signal.SIGCONT)
        job.until(lambda: fresh.participants == 2 and holder.step > trained + 5, "both train again")
        job.stop()
        assert not any(line.startswith(("recovered", "evicted")) for line in holder.logs[logs:])
        assert fresh.steps[-1]["digest"] == holder.steps[-1]["digest"]
        assert_nothing_lost([holder])


@pytest.mark.soak(release=True)
def test_a_lighthouse_and_a_group_die_and_an_old_journal_is_put_back_and_no_trained_weight_is_lost(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state", join_timeout_s=1.0) as job:
        job.start_all()
        job.until_steps(job.living(), 5)
        (journal,) = (tmp_path / "state").glob("*.journal")
        yesterday = journal.read_bytes()
        job.kill_group(0)
        survivors = job.living()
        job.until(lambda: all(m.participants == 2 for m in survivors), "the others continue")
        job.start(0)
        job.until(lambda: all(m.participants == 3 for m in job.living()), "it is back")
        job.kill_lighthouse()
        job.kill_group(0)
        at = min(member.step for member in survivors)
        journal.write_bytes(yesterday)
        job.start_lighthouse()
        fresh = job.start(0, seed=99)
        job.until(lambda: all(m.participants == 3 for m in job.living()), "all train together")
        assert any(line.startswith("recovered") for line in fresh.logs), (
            "it has the others' weights"
        )
        assert not any(
            line.startswith(("recovered", "evicted")) for m in survivors for line in m.logs[30:]
        )
        assert fresh.steps[0]["step"] > at
        job.stop()
        assert_nothing_lost(survivors)
        assert not job.violations()


@pytest.mark.soak
@pytest.mark.parametrize("harm", ["emptied", "cut", "flipped", "of another lighthouse"])
def test_whatever_becomes_of_the_state_directory_the_groups_that_train_are_taken_over(
    spawn: Spawner, tmp_path: Path, harm: str
) -> None:
    with OutageJob(spawn, 3, tmp_path / "state", join_timeout_s=1.0) as job:
        job.start_all()
        veterans = job.living()
        job.until_steps(veterans, 5)
        job.kill_lighthouse()
        (journal,) = (tmp_path / "state").glob("*.journal")
        content = bytearray(journal.read_bytes())
        if harm == "emptied":
            journal.unlink()
        elif harm == "cut":
            journal.write_bytes(content[:-5])
        elif harm == "flipped":
            content[-20] ^= 1
            journal.write_bytes(content)
        job.start_lighthouse(tmp_path / "another" if harm.startswith("of") else None)
        joiner = job.start(3)
        job.until(
            lambda: all(m.participants == 4 for m in [*veterans, joiner]),
            "a fourth group joins them",
        )
        job.stop()
        assert_nothing_lost(veterans)
        assert not job.violations()


@pytest.mark.soak
def test_while_one_of_them_is_missing_nothing_begins_beside_the_others(
    spawn: Spawner, tmp_path: Path
) -> None:
    """It may have continued alone, for all that the lighthouse knows; until the operator says that it is gone."""
    with OutageJob(spawn, 3, tmp_path / "state", join_timeout_s=1.0) as job:
        job.start_all()
        job.until_steps(job.living(), 5)
        job.kill_lighthouse()
        job.kill_group(2)
        waiting = job.living()
        job.start_lighthouse(tmp_path / "another")
        job.until(
            lambda: all(said(m, "group 2 may hold the job's state") for m in waiting),
            "they are told who is missing",
        )
        joiner = job.start(3)
        job.until(
            lambda: said(joiner, "Training will not start without them"),
            "a fresh group waits and is told why",
        )
        asking = spawn(["-m", "everstep.cli", "drain", "2", "--lighthouse", job.address])
        assert asking.wait() == 0, asking.output()
        job.until(
            lambda: all(m.participants == 3 for m in [*waiting, joiner]), "they continue without it"
        )
        job.stop([*waiting, joiner])
        assert_nothing_lost(waiting)
        assert not job.violations()


@pytest.mark.soak
def test_after_a_lost_journal_the_operator_may_begin_a_new_history(
    spawn: Spawner, tmp_path: Path
) -> None:
    with OutageJob(spawn, 2, tmp_path / "state") as job:
        job.start_all()
        veterans = job.living()
        job.until_steps(veterans, 5)
        old = job.status()["history"]
        job.kill_lighthouse()
        job.kill_group(1)
        veterans = job.living()
        job.start_lighthouse(tmp_path / "another")
        job.until(
            lambda: all(said(m, "refused code=stranger") for m in veterans), "it refuses them"
        )
        asking = spawn(["-m", "everstep.cli", "new-history", "--lighthouse", job.address])
        assert asking.wait() == 0
        job.until(lambda: all(m.has_ended for m in veterans), "whoever holds state ends")
        assert all(
            "LighthouseRefused: the operator discarded the state" in m.error for m in veterans
        )
        job.start_all()
        job.until_steps(job.living(), 5)
        assert job.status()["history"] not in ("", old)
        job.stop()
        assert_same_bits(job.living())


@pytest.mark.soak
def test_members_that_are_pointed_at_another_lighthouse_are_refused_there_and_commit_nothing_apart(
    spawn: Spawner, tmp_path: Path
) -> None:
    """The address of half of the members moves to a lighthouse with another memory, and back."""
    with OutageJob(spawn, 4, tmp_path / "state") as job, Relay(job.address) as relay:
        settings = LighthouseSettings(port=0, state_dir=tmp_path / "another", join_timeout_s=0.5)
        with Lighthouse.in_thread(settings) as another:
            near = [job.start(group) for group in (0, 1)]
            moved = [job.start(group, lighthouse=relay.address) for group in (2, 3)]
            job.until_steps([*near, *moved], 5)
            relay.point_at(another.address)
            job.until(
                lambda: all(said(m, "refused code=stranger") for m in moved), "they are refused"
            )
            job.until(lambda: all(m.participants == 2 for m in near), "the others continue")
            fresh = job.start(4, lighthouse=another.address)
            job.until(
                lambda: said(fresh, "Training will not start without them"),
                "no history starts there",
            )
            at = max(member.step for member in near)
            job.until_steps(near, at + 50)
            assert max(member.step for member in moved) <= at
            relay.point_at(job.address)
            job.until(lambda: all(m.participants == 4 for m in [*near, *moved]), "they come back")
            assert fresh.step == 0
            job.stop([*near, *moved])
            assert_nothing_lost(near)
            assert not job.violations()
