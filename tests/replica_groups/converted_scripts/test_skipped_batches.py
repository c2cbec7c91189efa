"""Some ranks of a converted script skip a batch with `continue`, and others do not."""

import pytest

from tests.replica_groups.converted_scripts.counting_script import (
    CONVERTED,
    FRAME,
    codes_of,
    steps_in,
)
from tests.support.kit.agents import script

LOOP = """
for epoch in manager.epochs(0, 2):
    for i, _ in manager.enumerate(range(10)):
        if epoch == 0 and i == {skips}.get(dist.get_rank()):
            continue
        step()
if dist.get_rank() == 0:
    torch.save(net.state_dict(), "model.pt")
"""


def test_the_ranks_that_skip_are_named_at_once_and_the_one_that_does_not_trains_on(start, tmp_path):
    source = FRAME + CONVERTED + LOOP.format(skips={1: 3, 2: 6})
    job = start("--max-restarts=0", script(tmp_path, source), groups=3)
    codes_of(job)
    assert "rank 1 skipped a batch: step 4 had batch 4 there, and batch 3 on other" in job.log
    assert "rank 2 skipped a batch: step 7" in job.log
    assert "ranks 1-2 skipped more batches than the other ranks" in job.log
    assert steps_in("model.pt") == {20.0}


@pytest.mark.soak
def test_leftover_batches_of_an_accumulation_do_not_count_as_skipped(start, tmp_path):
    loop = LOOP.replace("range(10)", "range(8 if dist.get_rank() == 2 else 7)")
    loop = loop.replace("epoch == 0 and i == {skips}.get(dist.get_rank())", "i % 4 != 3")
    job = start("--max-restarts=0", script(tmp_path, FRAME + CONVERTED + loop), groups=3)
    codes_of(job)
    assert "skipped more batches" not in job.log
    assert steps_in("model.pt") == {2.0}


@pytest.mark.soak
@pytest.mark.parametrize("skips", [{1: 9, 2: 9}, {1: 3, 2: 9}])
def test_ranks_that_skip_the_last_batch_of_an_epoch_are_named_too(start, tmp_path, skips):
    source = FRAME + CONVERTED + LOOP.format(skips=skips)
    job = start("--max-restarts=0", script(tmp_path, source), groups=3)
    codes_of(job)
    assert "ranks 1-2 skipped more batches than the other ranks" in job.log
    assert steps_in("model.pt") == {20.0}


@pytest.mark.soak
def test_ranks_that_skip_equally_many_batches_at_different_places_keep_working(start, tmp_path):
    job = start(script(tmp_path, FRAME + CONVERTED + LOOP.format(skips={0: 9, 1: 3}))).wait()
    assert "died" not in job.log
    assert steps_in("model.pt") == {19.0}
