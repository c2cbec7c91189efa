"""The files in a checkpoint directory, without a training script."""

import os
import random
import shutil
from pathlib import Path

import pytest

import everstep as es
from everstep.core.memory.choice import Situation, StageProgress, Stored, choose
from everstep.core.memory.history import Holdings
from everstep.core.memory.parts import CheckpointId
from everstep.storage import rollback
from everstep.storage.directory import Directory, find_checkpoint
from everstep.storage.file_system import StorageFailed, WriteCanceled
from everstep.storage.files import BLOCK_BYTES, HEADER_BYTES, PIECE_BYTES, DamagedFile
from everstep.storage.locations import checked_location
from everstep.storage.names import folder_name
from everstep.storage.pruning import Pruner
from everstep.storage.selection import select
from tests.memory.stored_states import (
    at,
    node_write,
    resumable,
    run,
    steps,
    store,
    store_as_0_8,
    write_as_0_8,
)

TWO_RANKS = at(5, ranks=2)


def prune(path, written, keep=2, first_generation=2):
    directory = Directory(str(path))
    pruner = Pruner(directory=directory, keep=keep, job="a", first_generation=first_generation)
    pruner.delete_old(written)


def store_and_prune(path, *checkpoints, **arguments):
    for checkpoint in checkpoints:
        store(path, checkpoint)
        prune(path, checkpoint, **arguments)


def roll_back(path, step):
    directory = Directory(str(path))
    listing = directory.listing()
    chosen = select(directory, listing, str(step))
    rollback.request(directory, listing, chosen)
    assert resumable(path)[0] == step
    rollback.carry_out(directory, directory.listing())
    rollback.finish(directory, chosen)


def first_part(path):
    directory, checkpoint = find_checkpoint(str(path))
    return directory.open_part(checkpoint, checkpoint.rank_part(0))


# ---- writing


def test_a_checkpoint_appears_only_with_its_last_file_and_has_the_shared_state_once(tmp_path):
    assert run(node_write(tmp_path, TWO_RANKS, [1]), queued=lambda: [at(6)]) == [False]
    canceled = node_write(tmp_path, TWO_RANKS, [0])
    canceled.is_canceled = True
    with pytest.raises(WriteCanceled):
        run(canceled)
    with pytest.raises(es.ConfigError, match="has no complete checkpoint"):
        es.MemoryCheckpointer.read(tmp_path)

    assert run(node_write(tmp_path, TWO_RANKS, [0])) == [True]
    assert sorted(os.listdir(tmp_path)) == [".writes", folder_name(TWO_RANKS)]
    files = sorted(it.name.partition(".")[0] for it in tmp_path.glob("step-*/*"))
    assert files == ["checkpoint", "rank-0", "rank-1", "shared-0-of-1"]


def test_a_checkpoint_gets_no_record_if_a_part_was_deleted_during_the_write(tmp_path):
    run(node_write(tmp_path, TWO_RANKS, [1]), queued=lambda: [at(6)])
    next(tmp_path.glob("step-*/rank-1*")).unlink()
    publisher = node_write(tmp_path, TWO_RANKS, [0])

    def cancel():
        publisher.is_canceled = True
        return []

    with pytest.raises(WriteCanceled):
        run(publisher, queued=cancel)
    assert not resumable(tmp_path)


def test_the_parts_of_two_lost_nodes_are_written_from_their_replicas(tmp_path):
    checkpoint = at(5, ranks=8)
    survivors = [([4, 5], [0, 1]), ([6, 7], [2, 3])]
    assert run(*(node_write(tmp_path, checkpoint, *it) for it in survivors)) == [True, True]

    directory, stored = find_checkpoint(str(tmp_path))
    assert [bytes(directory.open_part(stored, it).map()) for it in stored.parts()] == [b"state"] * 9


def test_a_checkpoint_that_is_completed_after_its_rejection_is_set_aside_too(tmp_path):
    assert not Directory(str(tmp_path)).reject(CheckpointId(2, 6), "a")
    store(tmp_path, at(4), job="b")
    store(tmp_path, at(5))
    store(tmp_path, at(6))

    assert resumable(tmp_path) == [6, 4]


def test_a_write_does_not_make_a_directory_that_is_unmounted(tmp_path):
    with pytest.raises(StorageFailed):
        store(tmp_path / "mount", at(5))
    assert not os.listdir(tmp_path)


def test_a_file_system_that_fsspec_only_streams_to_works_too(tmp_path):
    url = f"memory://{tmp_path.name}"
    data = random.randbytes(2 * PIECE_BYTES + 5)
    Directory(url).storage.make_root()
    store(url, at(1), data=data)
    assert first_part(url).map() == data

    store_and_prune(url, at(2), keep=1)
    assert steps(url) == [2]


# ---- reading


def test_a_name_that_another_node_creates_during_the_call_is_no_error(spawn, tmp_path):
    source = """if True:
        import sys
        from pathlib import Path
        from everstep.storage.directory import Directory

        def create_before_the_listing(event, arguments):
            if event == "os.listdir" and arguments[0] == str(root) and not new.exists():
                new.mkdir() if new.name == "folder" else new.write_bytes(b"new")

        root = Path(sys.argv[1])
        storage = Directory(str(root), retry_s=0).storage
        sys.addaudithook(create_before_the_listing)
        for call, name in [(storage.names, "folder"), (storage.read, "a"), (storage.size, "b")]:
            new = root / name
            print(call(name), new.exists())
    """
    process = spawn(["-c", source, str(tmp_path)])

    assert process.wait(60) == 0, process.output()
    assert process.stdout_path.read_text().splitlines() == ["set() True", "b'new' True", "3 True"]


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lambda data: b"", DamagedFile, "has no valid header"),
        (lambda data: b"\xff" + data[1:], DamagedFile, "has no valid header"),
        (lambda data: data[:-1], DamagedFile, "has 4 bytes of data instead of 5"),
        (lambda data: data.replace(b"state", b"stale"), DamagedFile, "has a wrong checksum"),
        (lambda data: data[:-9] + b"?" + data[-8:], DamagedFile, "has a wrong checksum"),
        (lambda data: data.replace(b"rank-0", b"rank-1"), DamagedFile, "is a copy of"),
        (lambda data: data.replace(b'format":2', b'format":3'), es.ConfigError, "has format 3"),
    ],
)
def test_a_changed_file_is_named(tmp_path, change, error, message):
    store(tmp_path, at(5))
    (file,) = tmp_path.glob("*/rank-0*")
    file.write_bytes(change(file.read_bytes()))

    for read in ("map", "verify"):
        with pytest.raises(error, match=f"{file} {message}"):
            getattr(first_part(tmp_path), read)()


def test_a_range_is_verified_without_reading_the_rest(tmp_path):
    data = random.randbytes(PIECE_BYTES + 5 * BLOCK_BYTES + 7)
    store(tmp_path, at(5), data=data)
    (file,) = tmp_path.glob("*/rank-0*")
    with file.open("r+b") as opened:
        opened.seek(HEADER_BYTES)
        opened.write(bytes([data[0] ^ 1]))
    part = first_part(tmp_path)

    starts = (BLOCK_BYTES, BLOCK_BYTES + 1, len(data) - 9)
    for start in starts:
        for end in (start, start + 1, max(start, len(data) - 8), len(data) - 7, len(data)):
            part.read_range(start, memoryview(target := bytearray(end - start)))
            assert target == data[start:end]
    with pytest.raises(DamagedFile, match="wrong checksum"):
        part.read_range(BLOCK_BYTES - 1, memoryview(bytearray(1)))


@pytest.mark.parametrize("write", [store, store_as_0_8])
def test_a_renamed_checkpoint_can_be_read_but_is_resumed_only_if_chosen_or_alone(tmp_path, write):
    (tmp_path / write(tmp_path, at(9))).rename(tmp_path / "bad")
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes/checkpoint.jsonl").write_text("the user's own")
    assert bytes(first_part(tmp_path / "bad").map()) == b"state"
    assert resumable(tmp_path) == [9]

    write(tmp_path, at(5))
    assert resumable(tmp_path) == [5]
    roll_back(tmp_path, 9)
    assert resumable(tmp_path) == [9, 5]


def test_the_highest_step_wins_whatever_its_generation(tmp_path):
    store(tmp_path, at(9, generation=2))
    store(tmp_path, at(5, generation=8))

    assert resumable(tmp_path) == [9, 5]


def test_where_0_8_would_resume_a_lower_step_so_does_a_job_and_it_deletes_neither(tmp_path):
    store_as_0_8(tmp_path, at(150, generation=2))
    store_as_0_8(tmp_path, at(10, generation=4))
    assert resumable(tmp_path) == [10, 150]

    store_and_prune(tmp_path, at(20, 6), first_generation=6)
    assert resumable(tmp_path)[0] == 20
    store_and_prune(tmp_path, at(200, 6), at(210, 6), first_generation=6)
    assert steps(tmp_path) == [10, 150, 200, 210]

    roll_back(tmp_path, 150)
    assert resumable(tmp_path) == [150]


# ---- deleting


def test_only_the_jobs_own_lower_steps_and_those_of_its_predecessors_are_deleted(tmp_path):
    store(tmp_path, at(1, generation=2), job="earlier")
    store_as_0_8(tmp_path, at(2, generation=2))
    store_as_0_8(tmp_path, at(3, generation=2), prefix="rejected-")
    store(tmp_path, at(4, generation=2), job="earlier", is_kept=True)
    store(tmp_path, at(5, generation=4), job="meanwhile")
    shutil.copytree(tmp_path / store(tmp_path, at(6, generation=4)), tmp_path / "best")
    store(tmp_path, at(99, generation=2), job="earlier")

    store_and_prune(tmp_path, at(7, 4), at(8, 4), keep=1, first_generation=4)
    assert steps(tmp_path) == [3, 4, 5, 6, 8, 99]
    assert not list(tmp_path.glob("step-6-*"))


def test_a_final_checkpoint_does_not_replace_the_last_one_within_the_loop(tmp_path):
    store_and_prune(tmp_path, at(1), at(2), at(3, is_final=True), keep=1)

    assert steps(tmp_path) == [2, 3]
    assert len(os.listdir(tmp_path / ".writes")) == 1


def test_a_folder_without_a_record_is_deleted_only_if_it_was_never_complete(tmp_path):
    (tmp_path / store(tmp_path, at(1)) / "checkpoint.jsonl").unlink()
    (tmp_path / store_as_0_8(tmp_path, at(2), "incomplete-") / "checkpoint.jsonl").unlink()
    store_as_0_8(tmp_path, at(3), "deleted-")
    for step in (4, 9):
        interrupted = node_write(tmp_path, at(step, ranks=2))

        def cancel(write=interrupted):
            write.is_canceled = True
            return []

        with pytest.raises(WriteCanceled):
            run(interrupted, queued=cancel)
    assert steps(tmp_path) == [1, 2, 3, 4, 9]

    store_and_prune(tmp_path, at(5))
    assert steps(tmp_path) == [1, 5, 9]
    assert [it.name[:17] for it in tmp_path.glob("incomplete*")] == ["incomplete.step-9"]


# ---- rolling back, and progress records


def test_a_rollback_deletes_nothing_and_another_one_undoes_it(tmp_path):
    directory = Directory(str(tmp_path))
    for checkpoint in (at(10), at(20), at(25, is_final=True)):
        store(tmp_path, checkpoint)
    finished = StageProgress(generation=2, stop=25, has_job_finished=True)
    directory.write_progress(finished)

    roll_back(tmp_path, 10)
    store_and_prune(tmp_path, at(30, 4), at(40, 4), keep=1, first_generation=4)
    assert (resumable(tmp_path), steps(tmp_path)) == ([40, 10], [10, 20, 25, 40])
    assert directory.read_progress(directory.listing()) == StageProgress()

    roll_back(tmp_path, 25)
    assert resumable(tmp_path) == [25, 10]
    assert directory.read_progress(directory.listing()) == finished


def test_undoing_a_rollback_keeps_the_training_that_has_followed_it(tmp_path):
    store_and_prune(tmp_path, at(500), at(1000))
    roll_back(tmp_path, 500)
    store_and_prune(tmp_path, at(800, 4), at(900, 4), first_generation=4)
    roll_back(tmp_path, 1000)
    store_and_prune(tmp_path, at(1100, 6), keep=1, first_generation=6)

    assert steps(tmp_path) == [500, 800, 900, 1000, 1100]


def test_a_rollback_to_the_end_of_a_training_that_was_extended_lasts(tmp_path):
    directory = Directory(str(tmp_path))
    for checkpoint in (at(5), at(10, is_final=True), at(15, 4)):
        store(tmp_path, checkpoint)
    directory.write_progress(StageProgress(generation=4, stop=20))
    roll_back(tmp_path, 10)

    listing = directory.listing()
    found = Stored(
        checkpoints=tuple(it.id for it in listing.resumable),
        progress=directory.read_progress(listing),
        generation=4,
    )
    choice = choose([Holdings()], Situation(world_size=1, directory=str(tmp_path)), found)
    assert (choice.checkpoint.step, choice.finished) == (10, None)


def test_a_checkpoint_that_is_set_aside_stays_so_when_it_is_renamed(tmp_path):
    folder = store(tmp_path, at(9))
    Directory(str(tmp_path)).reject(CheckpointId(3), "a")
    (tmp_path / folder).rename(tmp_path / "diverged")
    assert not resumable(tmp_path)

    roll_back(tmp_path, 9)
    assert resumable(tmp_path) == [9]


def test_the_completion_file_of_0_8_counts_until_a_later_record_replaces_it(tmp_path):
    record = b'{"generation":2,"stop":5,"has_job_finished":true}\n'
    write_as_0_8(tmp_path / "completion.jsonl", "completion.jsonl", record)
    directory = Directory(str(tmp_path))
    finished = StageProgress(generation=2, stop=5, has_job_finished=True)
    assert directory.read_progress(directory.listing()) == finished

    for stop in (8, 9):
        directory.write_progress(StageProgress(generation=4, stop=stop))
    assert directory.read_progress(directory.listing()).stop == 9
    assert [it.name for it in tmp_path.iterdir()] == ["progress-g4-2.jsonl"]


# ---- the argument


@pytest.mark.parametrize("directory", ["", 3, "s3://", "a\n", "step-5-g2-w2-00000000"])
def test_a_directory_that_cannot_work_is_refused_at_once(directory):
    with pytest.raises(es.ConfigError, match="directory="):
        es.MemoryCheckpointer({"progress": {}}, directory=directory)


def test_a_url_that_has_become_a_path_is_a_url_unless_0_8_has_stored_there(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = Path("s3://bucket/run")
    (path / "stage-main").mkdir(parents=True)
    assert checked_location(path) == "s3://bucket/run"
    with pytest.raises(es.ConfigError, match="Pass 's3://bucket/run' as it is"):
        checked_location(path.absolute())
    assert checked_location("day1:/run") == str(tmp_path / "day1:/run")

    store_as_0_8(path / "stage-main", at(5))
    assert checked_location(path.absolute()) == checked_location(path)
    assert checked_location(path) == str(tmp_path / "s3:/bucket/run")
