"""Reads the state of a former rank from the node of its home, without copying its whole part."""

import contextlib
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch

from everstep.core.memory.parts import CheckpointId, PartId, home_of
from everstep.memory.loaded_tensors import LoadedTensors, Target
from everstep.memory.nodes.peers import Peers
from everstep.memory.nodes.transfer import RemotePart
from everstep.memory.resizing import trees
from everstep.memory.state_files import StoredRank
from everstep.state.contents import tags
from everstep.state.contents.partitions import FlatState
from everstep.state.layout import as_bytes, view_of
from everstep.state.manifest import DTYPES, TensorNode
from everstep.state.snapshot import memory_of


class Staging:
    """Host memory through which blocks from other nodes pass. New pages cost more than a copy."""

    def __init__(self) -> None:
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")

    def take(self, size: int) -> torch.Tensor:
        """Return this many bytes, which are valid until the next call."""
        if size > len(self._memory):
            self._memory = torch.empty(size, dtype=torch.uint8, device="cpu")
        return self._memory[:size]


class FormerRank:
    """One former rank's state. Methods raise OSError if its home cannot be reached."""

    def __init__(self, files: Sequence[memoryview | RemotePart]) -> None:
        self._files = files
        self.stored = StoredRank(files)

    @functools.cached_property
    def outline(self) -> dict[trees.Path, Any]:
        """The values by path, with a TensorNode in place of each tensor."""
        return dict(trees.walk(self.stored.outline))

    @functools.cached_property
    def sharded(self) -> set[str]:
        """The paths of the TensorNodes whose elements are divided among the ranks."""
        return {
            node.path
            for value in self.outline.values()
            for _, node in trees.walk(_sharded_content(value))
            if type(node) is TensorNode
        }

    def view(self, names: Collection[str], unread: Collection[str] = ()) -> dict[str, Any]:
        """Return these objects of a local part. Their tensors share the memory of its files.

        A TensorNode stands for each sharded tensor, and for each one in `unread`.
        """
        return self.stored.build(names, self._region, self.sharded.union(unread))

    def tensor(self, node: TensorNode) -> torch.Tensor:
        """Return a tensor in host memory, which is valid only while the files are open."""
        return view_of(self._region(node.region), node)

    def read_into(
        self, target: torch.Tensor, node: TensorNode, block: Sequence[slice], staging: Staging
    ) -> None:
        """Copy a block of a tensor into `target`, which has the block's shape."""
        if not target.numel():
            return
        dtype = DTYPES[node.dtype]
        strides = node.strides
        first = node.offset + sum(it.start * step for it, step in zip(block, strides, strict=True))
        count = 1 + sum((size - 1) * step for size, step in zip(target.shape, strides, strict=True))
        file, span = self.stored.places[node.region]
        start = span.start + first * dtype.itemsize
        stop = start + count * dtype.itemsize
        source = self._files[file]

        is_same_layout = all(
            size == 1 or own == saved
            for size, own, saved in zip(target.shape, target.stride(), strides, strict=True)
        )
        if is_same_layout and target.is_contiguous() and target.is_cpu and target.dtype == dtype:
            memory = memory_of(as_bytes(target))
            if isinstance(source, RemotePart):
                source.read_into(start, memory)
            else:
                memory[:] = source[start:stop]
            return
        if isinstance(source, RemotePart):
            data = staging.take(stop - start)
            source.read_into(start, memory_of(data))
        else:
            data = torch.frombuffer(source[start:stop], dtype=torch.uint8)
        if data.data_ptr() % dtype.itemsize:
            data = data.clone()
        target.copy_(data.view(dtype).as_strided(target.shape, strides))

    def _region(self, number: int) -> torch.Tensor:
        file, span = self.stored.places[number]
        if span.start == span.stop:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        return torch.frombuffer(self._files[file][span], dtype=torch.uint8)


class FormerRanks:
    """Opens the former ranks' parts as they are needed. Create it with `opened`."""

    def __init__(
        self,
        peers: Peers,
        checkpoint: CheckpointId,
        slices: list[PartId],
        stack: contextlib.ExitStack,
    ) -> None:
        self._peers = peers
        self._checkpoint = checkpoint
        self.world_size = checkpoint.world_size
        self._slices = slices
        self._stack = stack
        self._opened: dict[int, FormerRank] = {}
        self._staging = Staging()
        # A load replaces this, to share it with the other loads of the checkpoint.
        self.loaded = LoadedTensors()

    @classmethod
    @contextlib.contextmanager
    def opened(
        cls, peers: Peers, checkpoint: CheckpointId, slices: list[PartId]
    ) -> Iterator[FormerRanks]:
        """`slices` has the shared state. Keep this brief, or a loader's workers inherit the files."""
        with contextlib.ExitStack() as stack:
            ranks = cls(peers, checkpoint, slices, stack)
            stack.callback(ranks._opened.clear)
            yield ranks

    def __getitem__(self, rank: int) -> FormerRank:
        if rank not in self._opened:
            peers = self._peers
            home = home_of(rank, self.world_size, peers.world_size)
            files = [self._stack.enter_context(peers.open(PartId(self._checkpoint, rank), home))]
            files += (self._stack.enter_context(peers.open(it, peers.rank)) for it in self._slices)
            self._opened[rank] = FormerRank(files)
        return self._opened[rank]

    def read_into(
        self, target: torch.Tensor, rank: int, node: TensorNode, block: Sequence[slice]
    ) -> None:
        """Copy a block of a former rank's tensor, unless `target` has it from an earlier load."""
        source = (rank, node.path, tuple(it.start for it in block), target.shape, target.dtype)
        targets = {source: Target(target)}
        if not self.loaded.unchanged(targets):
            self[rank].read_into(target, node, block, self._staging)
            self.loaded.note_copies(targets)


def _sharded_content(value: Any) -> Any:
    tag = tags.tag_of(value)
    if trees.is_zero_optimizer(tag):
        return value.content["state_dict"]["shard"]["state"]
    if type(tag) is tags.EngineTag and tag.partitions is not None:
        return FlatState(value).sharded()
    return value.content if trees.is_shard(value) else None
