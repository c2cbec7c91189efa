"""Which checkpoint a step's number or a name means, without a training script."""

import os
import shutil

import pytest

from everstep.core.memory.choice import Bounds, Choice, StageProgress, why_finished
from everstep.core.memory.lineage import Branch, Lineage
from everstep.storage.directory import Directory
from everstep.storage.locations import checked_location
from everstep.storage.selection import select
from tests.memory.stored_states import at, resumable, store

FIRST = Branch(2, "a")


def store_trial(path, generation):
    """Store step 20 of an abandoned training that has branched off at step 10."""
    lineage = Lineage(branches=(Branch(generation, "a", at(10)), FIRST))
    folder = store(path, at(20, generation), lineage=lineage)
    (path / f"set-aside.{folder}").touch()
    return folder


def test_a_number_means_the_current_training_and_the_list_shows_which_that_is(everstep, tmp_path):
    own = [store(tmp_path, at(it), lineage=Lineage(branches=(FIRST,))) for it in (10, 20, 30)]
    (tmp_path / f"set-aside.{own[1]}").touch()
    trials = [store_trial(tmp_path, it) for it in (4, 6)]
    directory = Directory(str(tmp_path))
    assert select(directory, directory.listing(), "20").folder == own[1]

    trainings = directory.listing().training_names()
    assert [trainings[it] for it in (*own, *trials)] == [
        *["current"] * 3,
        "abandoned-2",
        "abandoned-1",
    ]

    everstep("rollback", 10, "--folder", tmp_path)
    said = everstep("rollback", 20, "--folder", tmp_path, code=90)
    assert all(it in said for it in (own[1], *trials))
    assert trials[0] in everstep("rollback", trials[0], "--folder", tmp_path)


@pytest.mark.parametrize("name", ["1,000", "step-1000", "{folder}", "stage-a/{folder}", "{path}"])
def test_a_rollback_takes_each_name_that_everstep_prints(everstep, tmp_path, name):
    stage = tmp_path / "stage-a"
    stage.mkdir()
    folder = store(stage, at(1000))
    store(stage, at(2000))

    everstep("rollback", name.format(folder=folder, path=stage / folder), "--directory", tmp_path)
    assert resumable(stage) == [1000]


def test_a_protocol_may_have_capitals():
    assert checked_location("S3://Bucket/Run") == "s3://Bucket/Run"


def test_a_huge_record_makes_only_its_checkpoint_damaged(tmp_path):
    store(tmp_path, at(1))
    os.truncate(tmp_path / store(tmp_path, at(2)) / "checkpoint.jsonl", 1 << 40)

    second, first = Directory(str(tmp_path)).listing().checkpoints
    assert "is too large for a record" in second.damage
    assert first.record


def test_only_more_epochs_extend_a_trainer_whose_steps_follow_from_its_epochs():
    choice = Choice(generation=4, nodes=1, finished=StageProgress(stop=90, epochs=9))

    assert "raise the number of epochs above 9" in why_finished(choice, Bounds(stop=180, epochs=9))
    assert not why_finished(choice, Bounds(stop=50, epochs=10))


def test_a_backup_of_an_abandoned_checkpoint_does_not_bring_its_training_back(everstep, tmp_path):
    folder = store(tmp_path, at(5))
    everstep("new-history", "--folder", tmp_path)
    shutil.copytree(tmp_path / folder, tmp_path / "backup")
    assert resumable(tmp_path) == []

    everstep("rollback", "backup", "--folder", tmp_path)
    assert resumable(tmp_path) == [5]
