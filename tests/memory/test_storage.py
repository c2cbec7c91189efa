"""The files in a checkpoint directory, without a training script."""

import contextlib

import pytest

import everstep as es
from everstep.core.memory.parts import CheckpointId, PartId
from everstep.memory.nodes.buffers import Buffer
from everstep.storage.directory import CheckpointRecord, Directory, full_name
from everstep.storage.files import DamagedFile, map_part
from everstep.storage.node_write import NodeWrite, WriteCanceled

CHECKPOINT = CheckpointId(2, 5, "0" * 8, 2)


def write(folder, rank, **fields):
    """Write the share of a node that has one rank, and return whether the checkpoint is published."""
    with contextlib.closing(Buffer()) as buffer:
        buffer.resize(5)
        buffer.data[:] = b"state"
        parts = (PartId(CHECKPOINT, rank), PartId(CHECKPOINT, 0, 1))
        return NodeWrite(
            directory=Directory(folder),
            checkpoint=CHECKPOINT,
            record=CheckpointRecord(saved_at=0),
            files=dict.fromkeys(parts, (buffer.descriptor, buffer.contents())),
            ranks=[rank],
            **fields,
        ).run(may_wait=bool)


def test_a_checkpoint_appears_only_with_its_last_file_and_has_the_shared_state_once(tmp_path):
    assert not write(tmp_path, 1)
    with pytest.raises(WriteCanceled):
        write(tmp_path, 0, is_canceled=True)
    assert [it.name for it in tmp_path.glob("*/*")] == ["rank-1.bin"]
    with pytest.raises(es.ConfigError, match="has no complete checkpoint"):
        es.MemoryCheckpointer.read(tmp_path)

    assert write(tmp_path, 0)
    assert Directory(tmp_path).checkpoints() == [CHECKPOINT]


def test_a_checkpoint_that_is_published_after_its_rejection_is_set_aside_too(tmp_path):
    directory = Directory(tmp_path)
    assert not directory.reject(CheckpointId(2, 6), "a")
    write(tmp_path, 0)
    write(tmp_path, 1)

    assert not directory.apply_rejections("b")
    assert directory.apply_rejections("a")
    assert not directory.checkpoints()


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lambda data: b"", DamagedFile, "has no valid header"),
        (lambda data: b"\xff" + data[1:], DamagedFile, "has no valid header"),
        (lambda data: data[:-1], DamagedFile, "has 4 bytes of data instead of 5"),
        (lambda data: data.replace(b"state", b"stale"), DamagedFile, "has a wrong checksum"),
        (lambda data: data.replace(b"rank-0", b"rank-1"), DamagedFile, "is a copy of"),
        (lambda data: data.replace(b'format":1', b'format":2'), es.ConfigError, "has format 2"),
    ],
)
def test_a_changed_file_is_named(tmp_path, change, error, message):
    write(tmp_path, 0)
    write(tmp_path, 1)
    name = full_name(PartId(CHECKPOINT, 0))
    (tmp_path / name).write_bytes(change((tmp_path / name).read_bytes()))

    with pytest.raises(error, match=f"{name} {message}"):
        map_part(tmp_path / name, name)


@pytest.mark.parametrize("directory", ["", 3, "s3://bucket/run", "a\n", "step-5-g2-w2-00000000"])
def test_a_directory_that_cannot_work_is_refused_at_once(directory):
    with pytest.raises(es.ConfigError, match="directory="):
        es.MemoryCheckpointer({"progress": {}}, directory=directory)
