"""A resize maps the stored parts from a mounted directory."""

import multiprocessing
import os
from pathlib import Path

import pytest

from everstep.core.memory.parts import CheckpointId, PartId
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer
from everstep.memory.nodes.mapped_parts import MappedParts
from everstep.storage.file_system import Storage
from everstep.storage.files import PartFile, encode_part

PART = PartId(CheckpointId(generation=1, step=4, world_size=2), 0)
DATA = bytes(range(256)) * 4096


@pytest.fixture
def files(tmp_path):
    buffer = Buffer()
    buffer.resize(len(DATA))
    buffer.data[:] = DATA
    blocks = encode_part("part", buffer.descriptor, buffer.contents(), lambda: None)
    (tmp_path / "part").write_bytes(b"".join(blocks))
    buffer.close()
    return {PART: PartFile.open(Storage(tmp_path, retry_s=0), "part", "part")}


@pytest.fixture
def mapped(files):
    parts = MappedParts(AgentClient("", ""))
    parts.add(files)
    return parts


def test_a_file_that_cannot_be_read_raises_and_does_not_end_the_process(mapped, files, tmp_path):
    os.truncate(tmp_path / "part", 8192)
    with pytest.raises(OSError, match="cannot be read"):
        mapped.verify(files, [PART])


def test_a_forked_child_does_not_keep_the_file(mapped, files, tmp_path):
    def is_mapped():
        return str(tmp_path / "part") in Path("/proc/self/maps").read_text()

    child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(is_mapped()))
    child.start()
    child.join()

    assert (is_mapped(), child.exitcode) == (True, 0)
    mapped.verify(files, [PART])
    assert mapped.get(PART) == DATA
