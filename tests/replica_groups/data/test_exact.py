"""With `exact=True`, the weights are those of one undisturbed process, whatever fails."""

import itertools

import pytest
import torch

from tests.replica_groups.data.exact_job import Job, plain, random_faults, train
from tests.support.kit.groups import Processes, run_groups

soak = pytest.mark.soak


def assert_exact(job, on=None, **options):
    results = run_groups(job.groups, train, job, on=on or Processes(), **options)
    assert job.struck == {kind for kind, _, _ in job.faults}
    updates = results[0][0]
    right = plain(updates)
    for found in results:
        assert found[0] == updates
        torch.testing.assert_close(found[1], right, rtol=0, atol=1e-9)
        assert found[2]


def groups_and_seeds():
    marks = {(2, 0): (), (3, 1): soak(release=True)}
    for case in itertools.product(range(1, 6), range(3)):
        yield pytest.param(*case, marks=marks.get(case, soak))


@pytest.mark.parametrize(("groups", "seed"), list(groups_and_seeds()))
def test_kills_drains_joins_and_a_kill_of_all_change_no_weight(tmp_path, groups, seed):
    assert_exact(Job(tmp_path, groups, random_faults(seed, groups), workers=seed))


@soak
@pytest.mark.parametrize("is_sharded", [False, True])
def test_groups_of_two_ranks_are_exact(tmp_path, is_sharded):
    job = Job(tmp_path, 2, random_faults(3, 2), is_sharded=is_sharded)
    assert_exact(job, Processes(ranks=2, has_process_group=True))


@soak
def test_groups_that_catch_up_change_no_weight(tmp_path):
    assert_exact(Job(tmp_path, 3, random_faults(4, 3), workers=1), join="run_along")


@soak
def test_groups_beyond_the_batches_of_a_step_change_no_weight(tmp_path):
    faults = (("in a batch", 0, 5), ("in a batch", 3, 20))
    assert_exact(Job(tmp_path, 4, faults), Processes(ranks=2, has_process_group=True))


@soak
def test_a_second_optimizer_repeats_its_step_with_the_first(tmp_path):
    assert_exact(Job(tmp_path, 2, (("in a batch", 1, 5),), optimizers=2, updates=15))


@soak
def test_a_job_resumes_with_other_numbers_of_groups_and_ranks(tmp_path):
    assert_exact(Job(tmp_path, 3, updates=12))
    assert_exact(Job(tmp_path, 2, updates=22), Processes(ranks=2, has_process_group=True))
    assert_exact(Job(tmp_path, 1, updates=32, workers=2))
