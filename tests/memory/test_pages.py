"""A buffer has huge pages where the kernel provides them in time, and ordinary ones otherwise."""

import contextlib
import errno
import mmap
import os
import re
import time
from pathlib import Path

import pytest

from everstep.core.memory.parts import Contents
from everstep.memory.nodes import pages
from everstep.memory.nodes.buffers import Buffer, HeldFile, checksum, new_file
from everstep.net.memory_file import allocated_bytes

SIZE = (64 << 20) + 12_345


@pytest.fixture
def memory():
    with open(new_file(SIZE), "wb") as file:
        file.truncate(SIZE)
        yield pages.map_file(file.fileno(), mmap.MAP_SHARED)


def huge_mib(memory):
    start = f"{pages.address_of(memory):x}-"
    mapping = Path("/proc/self/smaps").read_text().partition(f"\n{start}")[2]
    return int(re.search(r"ShmemPmdMapped: +(\d+)", mapping)[1]) >> 10


def allocate(memory, answer, patience_s=600.0):
    """Return the MiB of each call for huge pages, and the errors of those that have failed."""
    calls, errors = [], []

    def ask(batch, advice):
        calls.append(len(batch) >> 20)
        errors.append(answer(batch, advice))
        return errors[-1]

    pages.allocate_huge_pages(memory, ask, patience_s)
    return calls, [it for it in errors if it]


def test_few_calls_allocate_the_huge_pages_that_a_writer_and_a_reader_map(memory):
    calls, errors = allocate(memory, pages.advise)
    if errors:
        pytest.skip(f"the kernel has no huge pages to give: {os.strerror(errors[0])}")
    checksum(memory)
    assert (calls, huge_mib(memory)) == ([2, 4, 8, 16, 32, 2], 64)

    size = 3 << 20
    with contextlib.closing(Buffer()) as buffer:
        buffer.resize(size)
        # The rest has ordinary pages, and the slack has none.
        assert allocated_bytes(buffer.descriptor) == size
        with HeldFile(os.dup(buffer.descriptor), Contents(size, 0)) as file:
            read = file.map()
        checksum(read)
        assert (huge_mib(buffer.data), huge_mib(read)) == (2, 2)


@pytest.mark.parametrize(
    ("error", "calls"), [(errno.EINVAL, 1), (errno.ENOMEM, 1), (errno.EAGAIN, 6)]
)
def test_a_kernel_without_huge_pages_is_asked_once(memory, error, calls):
    assert len(allocate(memory, lambda *_: error)[0]) == calls


def test_a_slow_kernel_is_asked_once(memory):
    assert allocate(memory, lambda *_: time.sleep(0.15) or 0, patience_s=0.05) == ([2], [])
