"""`everstep rollback --skip-steps` needs no argument in the script."""

import json

import pytest

from everstep.core.memory.skips import Hole
from everstep.memory.loaders.iterators import IteratorPosition
from everstep.memory.loaders.position_tracker import ReaderPosition
from everstep.memory.loaders.reader_bookmark import Batching, Inputs, ReaderBookmark
from everstep.memory.skipping.former_releases import cursor_of_iterator, cursor_of_loop
from tests.releases.recorded import source_of

KEPT = {"directory": "stored", "keep_every": 2, "max_skips": None}


def test_the_skip_crosses_an_epoch_and_outlasts_a_failure_until_a_plain_rollback(
    training, everstep
):
    job = training(accumulation=3, memory=KEPT).run()
    stored = job.folder / "stored"
    assert "after the training loop" in everstep(
        "rollback",
        next(stored.glob("step-*-final-*")).name,
        "--folder",
        stored,
        "--skip-steps",
        3,
        code=90,
    )
    said = everstep("rollback", 2, "--folder", stored, "--skip-steps", 3)
    assert "without the data of 3 steps" in said

    job.run(events={3: "dies once"}).assert_equals_run_without(range(6, 13))
    assert [it[:2] for it in job.result()["skipped"]] == [[3, 3]]
    assert "skipped at step 3: the data of 3 steps" in everstep("checkpoints", stored)
    listed = json.loads(everstep("checkpoints", stored, "--json"))["checkpoints"]
    skips = {it["step"]: it["skips"] for it in listed if it["training"] == "current"}
    assert (skips[2], [it["steps"] for it in skips[4]]) == ([], [3])

    everstep("rollback", 2, "--folder", stored)
    assert job.run().result()["trained"] == list(range(30))


@pytest.mark.cold
@pytest.mark.soak
def test_a_checkpoint_of_release_0_9_can_skip_steps(training, everstep, tmp_path):
    job = training(accumulation=2, memory=KEPT, epochs=2)
    job.run(release=source_of("0.9.0", tmp_path))
    everstep("rollback", 4, "--folder", job.folder / "stored", "--skip-steps", 2)

    assert job.run().result()["trained"] == [*range(8), *range(12, 20)]


def bookmark(index, **changes):
    fields = {"length": 10, "batching": Batching(batch_size=4, ranks=2)} | changes
    return ReaderBookmark(index=index, **fields)


@pytest.mark.parametrize(
    ("saved", "steps_in_pass", "steps_per_pass", "sizes"),
    [
        (bookmark(6), 2, 0, (24,)),
        (bookmark(0), 0, 10, (8,)),
        (bookmark(0), 0, 4, (24,)),
        # A GradScaler has left out a step.
        (bookmark(7), 2, 0, ()),
        # Any accumulation from 4 to 9 gives an epoch two steps.
        (bookmark(0), 0, 2, ()),
        # Release 0.8 has not saved the batch size.
        (bookmark(6, batching=None), 2, 0, ()),
    ],
)
def test_the_size_of_a_step_is_derived_only_where_the_counts_show_it(
    saved, steps_in_pass, steps_per_pass, sizes
):
    assert cursor_of_loop(saved, steps_in_pass, steps_per_pass).sizes == sizes


def test_an_iterator_counts_its_earlier_passes():
    within = ReaderPosition(bookmark=bookmark(4), reads=[], current=Inputs(), index=4)
    cursor = cursor_of_iterator(IteratorPosition(epoch=2, passes=3, within_pass=within), steps=8)

    assert (cursor.position, cursor.sizes) == (32, (24,))
    assert Hole("", cursor.position, 24).batches(origin=0, width=8) == range(4, 7)
