"""`everstep checkpoints` shows what a directory has, and changes nothing in it."""

import re
import shutil
import time

import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.commands.checkpoints.trainings import flip_byte, training
from tests.releases.memory_directories import unpack
from tests.replica_groups.checkpoints.training import Training


def contents(directory):
    return {it: it.read_bytes() for it in directory.rglob("*") if it.is_file()}


def states(listed):
    return [(it["step"], it["state"]) for it in listed]


def test_the_table_and_the_json_describe_each_checkpoint(job, everstep, tmp_path):
    began_at = time.time()
    for steps in (2, 3):
        source = training("\n    model = nn.Linear(500, 500)", steps=steps)
        job(source, options="--nproc-per-node 2").wait()
    directory = tmp_path / "resume"
    (kept,) = directory.glob("step-2-*")
    shutil.copytree(kept, directory / "best")

    final, second, copy = everstep.listed(directory)

    assert began_at < second.pop("saved_at") < time.time()
    assert second == {
        "step": 2,
        "url": str(kept),
        "checkpointer": "MemoryCheckpointer",
        "stage": "",
        "training": "current",
        "state": "complete",
        "reason": "",
        "bytes": sum(it.stat().st_size for it in kept.iterdir() if it.is_file()),
        "ranks": 2,
        "objects": ["model", "optimizer"],
        "skips": [],
        "is_final": True,
        "is_at_break": False,
        "is_kept": True,
        "is_verified": False,
    }
    assert (final["step"], copy["state"]) == (3, "renamed")
    assert states(everstep.listed(directory / "best")) == [(2, "renamed")]
    head, first, *_ = everstep("checkpoints", directory).splitlines()
    assert head.split() == ["step", "age", "size", "ranks", "state", "objects", "folder"]
    assert re.fullmatch(
        r" +3 +\d+ s +3.\d MB +2 +complete, final +model,optimizer +step-3\S+", first
    )

    flip_byte(next(kept.glob("shared-*")), at=5000)
    before = contents(directory)
    verified = everstep.listed(directory, "--verify", code=1)
    assert states(verified) == [(3, "complete"), (2, "damaged"), (2, "renamed")]
    assert [it["is_verified"] for it in verified] == [True, False, True]
    assert "has a wrong checksum" in verified[1]["reason"]
    assert contents(directory) == before

    next(directory.glob("best/rank-1*")).unlink()
    assert re.search(r"best: rank-1\S+ is missing", everstep("checkpoints", directory))


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("rejected", {(4, "set aside"), (3, "set aside")}),
        ("incomplete", {(6, "incomplete"), (5, "complete"), (4, "complete")}),
    ],
)
def test_the_states_of_release_0_8_are_shown(everstep, tmp_path, ending, expected):
    directory = unpack("0.8.0", "ddp", ending, tmp_path / "resume")
    assert set(states(everstep.listed(directory, "--verify"))) == expected


def test_all_stages_are_listed(everstep, tmp_path):
    directory = unpack("0.8.0", "stages", "stopped", tmp_path / "resume")
    assert {it["stage"] for it in everstep.listed(directory)} == {"warmup", "main"}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_checkpointers_directory_is_listed_and_verified(everstep, tmp_path):
    directory = tmp_path / "saved"
    for steps in (1, 2, 3):
        Training(directory, keep=5).run(steps)
    everstep("rollback", 2, "--folder", directory)
    (directory / "step-4").mkdir()
    # These are the script's own checkpoints.
    dcp.save({"weight": torch.ones(1)}, checkpoint_id=directory / "step-5")
    (directory / "step-6").mkdir()
    torch.save({}, directory / "step-6/model.pt")
    flip_byte(directory / "step-1/__0_0.distcp", at=-200)

    listed = everstep.listed(directory)
    assert states(listed) == [(4, "incomplete"), (3, "set aside"), (2, "complete"), (1, "complete")]
    chosen = listed[2]
    assert (chosen["checkpointer"], chosen["ranks"], chosen["is_kept"]) == ("Checkpointer", 1, True)
    assert chosen["objects"] == ["model", "optimizer", "optimizer.scheduler.0", "rng"]
    assert states(everstep.listed(directory, "--verify", code=1))[-1] == (1, "damaged")


def test_an_empty_directory_differs_from_a_missing_one(everstep, tmp_path):
    (tmp_path / "empty").mkdir()
    assert "has no checkpoints" in everstep("checkpoints", tmp_path / "empty")
    assert "there is no directory" in everstep("checkpoints", tmp_path / "missing", code=90)
    assert not (tmp_path / "missing").exists()


def test_an_objects_name_reaches_the_terminal_without_escape_sequences(job, everstep, tmp_path):
    source = """
        t = Tiny()
        memory = es.MemoryCheckpointer({"\\x1b[2J\\nx": t.model, "o": t.optimizer}, directory="kept")
        for _ in memory.steps(2): t.train_at_once()
    """
    job(source).wait()

    _, row = everstep("checkpoints", tmp_path / "kept").splitlines()
    assert "[2J x" in row
    assert row.isprintable()
