"""Keeps the parts of a checkpoint mapped while a rank resumes from them.

A part in the agent's memory is mapped once to be verified and loaded, since mapping ordinary pages
takes longer than reading them.

A resize from a mounted directory maps the stored parts, since allocating a copy would take longer
than all the rest. The kernel's page cache has the data instead, and each part is still read from the
storage by one node.
"""

import contextlib
import mmap
import os
import weakref
from collections.abc import Collection, Mapping, Sequence

from everstep.core.memory.parts import PartId
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import checksum
from everstep.memory.nodes.pages import read_pages
from everstep.memory.nodes.upload import Upload
from everstep.storage.files import PartFile


class MappedParts:
    """Gives a rank the data of any part on its node. Any thread may call `get`."""

    def __init__(self, agent: AgentClient) -> None:
        self._agent = agent
        # Stored files stay open, since a FUSE mount drops its cache whenever a file is opened.
        self._mapped: dict[PartId, memoryview] = {}
        _instances.add(self)

    def get(self, part: PartId) -> memoryview:
        """Return a mapped part, or else map one that the agent holds. Raises FileNotFoundError."""
        with contextlib.suppress(KeyError):
            return self._mapped[part]
        with self._agent.open(part) as file:
            return file.map()

    def upload(self, parts: Sequence[PartId]) -> Upload:
        """Prepare copies to GPUs from these parts, which the agent must hold."""

        def map_shared(number: int) -> memoryview:
            with self._agent.open(parts[number]) as file:
                return file.map(mmap.MAP_SHARED)

        return Upload(map_shared)

    def is_intact(self, part: PartId, *, will_be_loaded: bool = False) -> bool:
        """Return whether the agent holds this part, with the right checksum."""
        with contextlib.suppress(FileNotFoundError), self._agent.open(part) as file:
            data = file.map()
            if checksum(data) == file.contents.checksum:
                if will_be_loaded:
                    self._mapped[part] = data
                return True
        return False

    def add(self, files: Mapping[PartId, PartFile]) -> None:
        """Map these stored files, without reading them. Raises StorageFailed."""
        self._mapped |= {part: file.map_unverified() for part, file in files.items()}

    def verify(self, files: Mapping[PartId, PartFile], parts: Collection[PartId]) -> None:
        """Read these added parts. Raises OSError, DamagedFile and StorageFailed."""
        for part in parts:
            read_pages(self._mapped[part])
            files[part].verify_data(self._mapped[part])

    def clear(self) -> None:
        self._mapped = {}


def _clear_all() -> None:
    for it in _instances:
        it.clear()


_instances: weakref.WeakSet[MappedParts] = weakref.WeakSet()
# A DataLoader's worker may outlive the checkpoint, and would keep its memory or disk space in use.
os.register_at_fork(after_in_child=_clear_all)
