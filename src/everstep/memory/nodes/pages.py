"""Maps and allocates the files of in-memory checkpoints, in huge pages where Linux provides them.

With pages of 4 KiB, the kernel needs many times longer to allocate, map, unmap and free a file than
a copy of its contents takes. From Linux 6.1 on, MADV_COLLAPSE gives a file in memory pages of 2 MiB,
without any privilege or setting. None of the long calls here holds the GIL.
"""

import ctypes
import errno
import mmap
import os
import time
from collections.abc import Callable

HUGE_PAGE_BYTES = 2 << 20
# After each batch of huge pages, the thread must win the GIL back from the training. The batches
# grow from one page to this size, so that a slow kernel shows before it has been asked for much.
BATCH_BYTES_MAX = 256 << 20
# If memory is fragmented, the kernel must move other pages to make a huge one. It gets PATIENCE_S,
# plus these times for each GiB that it has provided. Ordinary pages cost about 1 s of CPU time per
# GiB over a file's life, and either kind 3 s on a virtual machine whose host must supply the memory.
# The elapsed time also includes waits for a CPU, which would delay ordinary pages no less.
PATIENCE_S = 1.0
CPU_S_PER_GIB = 4.0
ELAPSED_S_PER_GIB = 20.0

_MADV_POPULATE_READ = 22
_MADV_POPULATE_WRITE = 23
_MADV_COLLAPSE = 25
_MAP_FIXED = 0x10


def address_of(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def advise(memory: memoryview, advice: int) -> int:
    """Call `madvise` for the pages of this memory. Return its errno, or 0."""
    before = address_of(memory) % mmap.PAGESIZE
    start = ctypes.c_void_p(address_of(memory) - before)
    length = ctypes.c_size_t(before + len(memory))
    has_failed = ctypes.CDLL(None, use_errno=True).madvise(start, length, advice) != 0
    return ctypes.get_errno() if has_failed else 0


def map_file(descriptor: int, flags: int) -> memoryview:
    """Map a whole file at the boundary of a huge page, since only then can the mapping use them.

    `flags` is MAP_SHARED or MAP_PRIVATE. The mapping lasts as long as any view of the result.
    """
    size = os.fstat(descriptor).st_size
    # Python cannot choose an address. Closing this larger mapping also unmaps the file within it.
    reserved = memoryview(mmap.mmap(-1, size + HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE))
    offset = -address_of(reserved) % HUGE_PAGE_BYTES
    address = ctypes.c_void_p(address_of(reserved) + offset)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    map_at = ctypes.CDLL(None, use_errno=True).mmap
    map_at.restype = ctypes.c_ssize_t
    length = ctypes.c_size_t(size)
    if map_at(address, length, access, flags | _MAP_FIXED, descriptor, ctypes.c_long(0)) == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return reserved[offset : offset + size]


def allocate(memory: memoryview, existing_bytes: int) -> None:
    """Make the start of a shared mapping writable without page faults. Its contents may change.

    The file has the pages for its first `existing_bytes` already.
    """
    boundary = min(existing_bytes, len(memory)) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    existing = memory[:boundary]
    new = memory[boundary:]
    allocate_huge_pages(new)
    # A read maps several existing pages at a time, and makes those of such a file writable too.
    for span, advice in ((existing, _MADV_POPULATE_READ), (new, _MADV_POPULATE_WRITE)):
        # This is faster than a page fault for each page, but needs Linux 5.14.
        if span and advise(span, advice):
            ctypes.memset(address_of(span), 0, len(span))


def read_pages(data: memoryview) -> None:
    """Bring the mapped data of a stored file into the page cache. This needs Linux 5.14.

    A failed read raises OSError here, whereas touching the page would end the process with SIGBUS.
    """
    if error := advise(data, _MADV_POPULATE_READ):
        raise OSError(error, "the mapped file cannot be read")


def allocate_huge_pages(
    memory: memoryview,
    ask: Callable[[memoryview, int], int] = advise,
    patience_s: float = PATIENCE_S,
) -> None:
    """Allocate as many huge pages as the kernel provides in time."""
    began_at = time.monotonic()
    cpu_before_s = time.thread_time()
    end = len(memory) // HUGE_PAGE_BYTES * HUGE_PAGE_BYTES
    done = 0
    while done < end:
        batch = memory[done:end][: min(done + HUGE_PAGE_BYTES, BATCH_BYTES_MAX)]
        # Linux makes a huge page only where there is an ordinary one.
        batch[::HUGE_PAGE_BYTES] = bytes(len(batch) // HUGE_PAGE_BYTES)
        # EAGAIN means that one of these pages was busy, which says nothing about the next batch.
        if ask(batch, _MADV_COLLAPSE) not in (0, errno.EAGAIN):
            return
        done += len(batch)
        gib = done / (1 << 30)
        excess_cpu_s = time.thread_time() - cpu_before_s - CPU_S_PER_GIB * gib
        excess_elapsed_s = time.monotonic() - began_at - ELAPSED_S_PER_GIB * gib
        if max(excess_cpu_s, excess_elapsed_s) > patience_s:
            return
