"""Maps stored parts from a mounted directory, so that a resize need not copy them into memory.

Allocating that copy would take longer than all the rest of the resize. The kernel's page cache has
the data instead, and each part is still read from the storage by one node.
"""

import contextlib
import ctypes
import mmap
import os
import weakref
from collections.abc import Collection, Mapping

from everstep.core.memory.parts import PartId
from everstep.memory.nodes.agent_client import AgentClient
from everstep.storage.files import PartFile

_MADV_POPULATE_READ = 22


class MappedParts:
    """Gives a rank the data of any part on its node. Any thread may call `get`."""

    def __init__(self, agent: AgentClient) -> None:
        self._agent = agent
        # The files stay open, since a FUSE mount drops its cache whenever a file is opened.
        self._stored: dict[PartId, memoryview] = {}
        _instances.add(self)

    def get(self, part: PartId) -> memoryview:
        """Return a stored part, or else one that the agent holds. Raises FileNotFoundError."""
        with contextlib.suppress(KeyError):
            return self._stored[part]
        with self._agent.open(part) as file:
            return file.map()

    def add(self, files: Mapping[PartId, PartFile]) -> None:
        """Map these files, without reading them. Raises StorageFailed."""
        self._stored |= {part: file.map_unverified() for part, file in files.items()}

    def verify(self, files: Mapping[PartId, PartFile], parts: Collection[PartId]) -> None:
        """Read these added parts. Raises OSError, DamagedFile and StorageFailed."""
        for part in parts:
            _read_pages(self._stored[part])
            files[part].verify_data(self._stored[part])

    def clear(self) -> None:
        self._stored = {}


def _read_pages(data: memoryview) -> None:
    """Bring mapped data into the page cache, without holding the GIL. This needs Linux 5.14.

    A failed read raises OSError here, whereas touching the page would end the process with SIGBUS.
    """
    address = ctypes.addressof(ctypes.c_char.from_buffer(data))
    before = address % mmap.PAGESIZE
    start = ctypes.c_void_p(address - before)
    length = ctypes.c_size_t(before + len(data))
    if ctypes.CDLL(None, use_errno=True).madvise(start, length, _MADV_POPULATE_READ) != 0:
        raise OSError(ctypes.get_errno(), "the mapped file cannot be read")


def _clear_all() -> None:
    for it in _instances:
        it.clear()


_instances: weakref.WeakSet[MappedParts] = weakref.WeakSet()
# A DataLoader's worker may outlive the checkpoint, and would keep its space on the disk in use.
os.register_at_fork(after_in_child=_clear_all)
