"""Real jobs under `everstep run`: faults at random, kills, hangs, and other numbers of ranks."""

import signal

import pytest

from tests.replica_groups.checkpoints.starts import Starts
from tests.replica_groups.checkpoints.training import flip_in, saved

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(("groups", "ranks"), [(2, 1), (1, 2)])
def test_on_a_storage_that_fails_at_random_every_start_has_the_last_saved_weights(
    spawn, tmp_path, groups, ranks
):
    starts = Starts(spawn, tmp_path, f"faulty://{tmp_path}/run")
    for seed in range(5):
        starts.run(40 * (seed + 1), "random", seed, groups=groups, ranks=ranks)
        assert "is damaged" not in starts.log
    assert starts.last_saved > 40
    assert starts.run(0, groups=groups, ranks=ranks) == 0, starts.log


def test_a_job_that_is_killed_at_each_file_boundary_resumes_from_the_last_whole_one(
    spawn, tmp_path
):
    starts = Starts(spawn, tmp_path, f"faulty://{tmp_path}/run")
    for steps in (1, 2):
        assert starts.run(steps, groups=0) == 0
    # A save opens, closes and moves 4 files, and deletes 4. Each has a moment before and after.
    for boundary in range(26):
        whole = max(int(path.parent.name[5:]) for path in tmp_path.glob("run/*/.metadata"))
        assert starts.run(whole + 1, "kill", boundary, groups=0) == -signal.SIGKILL
        assert starts.began_at == whole
        assert "is damaged" not in starts.log
    assert starts.run(100, groups=0) == 0
    assert len(saved(tmp_path / "run")) == 2


def test_a_last_save_that_hangs_is_no_hang_of_the_rank(spawn, tmp_path):
    starts = Starts(spawn, tmp_path, f"faulty://{tmp_path}/run")
    limits = ["--ft-rank-out-of-section-timeout", "20", "--ft-rank-heartbeat-timeout", "20"]
    assert starts.run(7, "hang", 7, ranks=2, options=limits) == 1, starts.log
    assert "the checkpoint of step 7 was not written (it timed out" in starts.log
    assert starts.last_saved == 5


def test_groups_of_several_ranks_resume_from_the_checkpoint_before_a_damaged_one(spawn, tmp_path):
    starts = Starts(spawn, tmp_path, tmp_path / "run")
    assert starts.run(7, groups=2, ranks=2) == 0, starts.log
    flip_in(tmp_path / "run" / "step-7", "rank1.rng.torch")
    starts.last_saved = 5
    assert starts.run(9, groups=2, ranks=2) == 0, starts.log
    assert starts.began_at == 5


def test_a_job_of_copies_continues_with_other_numbers_of_groups_and_ranks(spawn, tmp_path):
    starts = Starts(spawn, tmp_path, tmp_path / "run")
    samples, drawn = [], []
    for number, (groups, ranks) in enumerate([(2, 2), (4, 1), (1, 3)]):
        assert starts.run(6 * (number + 1), groups=groups, ranks=ranks) == 0, starts.log
        assert starts.began_at == 6 * number
        steps = [line for line in starts.lines if line["event"] == "step"]
        assert len(steps) == 6 * groups * ranks
        assert len({(line["step"], line["weights"]) for line in steps}) == 6
        samples += [sample for line in steps for sample in line["samples"]]
        drawn += [line["drawn"] for line in steps if number > 0]
    assert len(set(samples)) == len(samples), "no sample comes twice"
    assert len(set(drawn)) == len(drawn), "each rank draws numbers of its own"
