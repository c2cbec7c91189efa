"""A resume keeps the script's split of its samples."""

import numpy
import pytest
import torch
from torch.utils.data import Subset

from everstep.memory.loaders.splits import Splits


def start(saved, *tables, length=6):
    """Begin a loop with these Subsets. Return their indices, and what a save records."""
    # Each has its own dataset, as for different transforms.
    subsets = [Subset(list(range(length)), it) for it in tables]
    splits = Splits()
    splits.begin(saved)
    return [list(map(int, it.indices)) for it in subsets], splits.record()


@pytest.mark.parametrize("table", [list, tuple, numpy.array, torch.tensor])
def test_the_first_split_is_restored_in_each_later_job(table):
    _, saved = start([], [4, 0], [5, 1], [3, 2])
    for _ in range(2):
        indices, saved = start(saved, table([0, 1]), table([2, 3]), table([4, 5]))
        assert indices == [[4, 0], [5, 1], [3, 2]]


@pytest.mark.parametrize(
    ("tables", "length"),
    [([[0, 1], [2, 3]], 6), ([[0, 1, 2], [5]], 6), ([[0, 1, 2], [3]], 7)],
    ids=["sizes", "samples", "dataset"],
)
def test_other_data_keeps_its_own_split(tables, length):
    _, saved = start([], [3, 2, 1], [0])

    assert start(saved, *tables, length=length)[0] == tables


def test_a_split_that_the_loop_draws_anew_is_left_to_the_script():
    subset = Subset(range(4), [0, 1, 2, 3])
    splits = Splits()
    splits.begin([])
    assert splits.record()
    subset.indices.reverse()

    assert not splits.record()


def test_a_resumed_job_validates_on_no_sample_that_it_has_trained_on(job):
    source = """
        torch.seed()
        train, held_out = torch.utils.data.random_split(range(100), [80, 20])
        loader = torch.utils.data.DataLoader(train, 10, shuffle=True)
        t = Tiny()
        for i, batch in t.memory.enumerate(loader):
            say("samples", *batch.tolist())
            t.train()
            if i == 4 and once("kill"): die()
        say("validates", *held_out)
    """
    run = job(source, options="--max-restarts 1").wait()

    trained, validated = (set(" ".join(run.said(it)).split()) for it in ("samples", "validates"))
    assert (len(trained), len(validated), trained & validated) == (80, 20, set())
    assert "the resume restores the indices of train, held_out" in run.log


def test_a_large_split_that_all_ranks_have_drawn_is_compared_and_not_stored(job, tmp_path):
    source = """
        generator = torch.Generator().manual_seed(int(sys.argv[1]))
        train, held_out = torch.utils.data.random_split(range(1 << 21), [0.9, 0.1], generator)
        t = Tiny(directory="kept")
        for step in t.memory.steps(8):
            t.train()
            if step == 4 and RANK == 0 and once("kill"): die()
    """
    job(source, "1", options="--nproc-per-node 2").wait(1)
    assert sum(it.stat().st_size for it in (tmp_path / "kept").rglob("*.bin")) < 1 << 20

    assert "Seed the split as" in job(source, "2", options="--nproc-per-node 2").wait(90).log
    assert job(source, "1", options="--nproc-per-node 2").wait().steps == [5, 6, 7, 8]
