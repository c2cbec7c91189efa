"""Writes and reads the file format of torch.distributed.checkpoint, without using collectives.

`torch.load` reads each part of a data file. `.metadata` is a pickle that says which part holds
which value, or which *box* (a rectangular slice) of which tensor.

torch's own `save` and `load` are not used: they need a process group, overwrite existing files, and
treat a failed look-up as a missing file. Only torch's load planner is used, for resharding.
"""

import enum
import io
import math
import pickle
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, BinaryIO

import torch
import xxhash
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    StorageMeta,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import ReadItem

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints.files import Entry, Part, Receipt, Shard
from everstep.state.manifest import DTYPES, SCALARS, dtype_name
from everstep.state.sharded import is_sharded
from everstep.torch_private.dcp_metadata import PRIVATE_INDEX_NAMES, checkpoint_place

# The keys that lead to a value in the state. Positions in lists are integers.
KeyPath = tuple[str | int, ...]

# At most this many bytes go to the file in one call.
_BLOCK_BYTES = 8 << 20
# Pieces below this size are collected in a buffer, and written together.
_SMALL_BYTES = 1 << 20
# This marks a `.metadata` as written by this module (see `is_of_earlier_release`).
_SAVE_ID_PREFIX = "written-with-digests-by-"
# This is torch's protocol of pickle, and the only one that `weights_only=True` reads.
_PROTOCOL = 2
# This protocol stores an array's bytes as they are, and allows more than 4 GiB of them.
_BULK_PROTOCOL = 4
# A file in torch's older format begins with a magic number, the format's version, and facts about
# the machine. It ends with the list of the tensors' storages.
_OLDER_FORMAT_HEAD = b"".join(
    pickle.dumps(field, _PROTOCOL)
    for field in (0x1950A86A20F9469CFC6C, 1001, {"little_endian": True})
)
_OLDER_FORMAT_TAIL = pickle.dumps([], _PROTOCOL)
# An element of these dtypes has fewer than eight bits, and takes a byte.
_UNSTORABLE_DTYPES = frozenset(
    dtype for name, dtype in DTYPES.items() if re.fullmatch("u?int[1-7]", name)
)
# The class has no fields, so all values of an index share one instance, which is pickled once.
_NO_TENSOR = BytesStorageMetadata()

# ---- writing


def leaves(state: Mapping[str, object]) -> list[tuple[KeyPath, object]]:
    """Flatten a state into (path, value) pairs as torch does. A list of plain values is a leaf.

    A tuple is flattened only if it contains a tensor, at any depth. So `(1, [tensor])` is
    flattened, and `({"lr": 1},)` stays whole.

    A list is flattened if one of its items is a tensor, a mapping, or a list or tuple that is split
    up. So `[{"lr": 1}]` is flattened, and `[1, 2]` stays whole.
    """
    found: list[tuple[KeyPath, object]] = []
    _add_leaves(state, (), found)
    return found


def name_of(keys: KeyPath) -> str:
    return ".".join(map(str, keys))


def _add_leaves(value: object, path: KeyPath, found: list[tuple[KeyPath, object]]) -> bool:
    """Append the value's leaves to `found`, and return whether one of them is a tensor.

    Each value is visited once. A list or tuple is split up first, and replaced by itself if it
    turns out to stay whole.
    """
    if type(value) in SCALARS:
        found.append((path, value))
        return False
    has_tensor = False
    if isinstance(value, dict):
        for key, item in value.items():
            has_tensor |= _add_leaves(item, (*path, str(key)), found)
        return has_tensor
    if not isinstance(value, list | tuple) or SCALARS.issuperset(map(type, value)):
        found.append((path, value))
        return isinstance(value, torch.Tensor)
    start = len(found)
    for index, item in enumerate(value):
        has_tensor |= _add_leaves(item, (*path, index), found)
    has_split_item = any(isinstance(item, dict) for item in value) or any(
        len(leaf_path) > len(path) + 1 for leaf_path, _ in found[start:]
    )
    if not has_tensor and not (isinstance(value, list) and has_split_item):
        found[start:] = [(path, value)]
    return has_tensor


def storable(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor, or a view of it as bytes if torch can neither copy nor save its dtype."""
    return tensor.view(torch.uint8) if tensor.dtype in _UNSTORABLE_DTYPES else tensor


def shard_of(tensor: torch.Tensor) -> Shard:
    """Describe the slice of the tensor that this rank holds."""
    shape = tuple(tensor.shape)
    if not is_sharded(tensor):
        return Shard(dtype_name(tensor.dtype), shape, (0,) * len(shape), shape)
    (box,) = tensor.__create_chunk_list__()  # type: ignore[attr-defined]
    return Shard(dtype_name(tensor.dtype), shape, tuple(box.offsets), tuple(box.sizes))


def serialized(value: object, protocol: int = _PROTOCOL) -> bytes:
    buffer = io.BytesIO()
    torch.save(value, buffer, pickle_protocol=protocol)
    return buffer.getvalue()


class _IsBulky(Exception):
    """The value contains a tensor or a large array."""


class _SmallValuePickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        """Look at a value whose type is not built into pickle."""
        if isinstance(value, torch.Tensor):
            raise _IsBulky
        if not isinstance(value, type) and getattr(value, "nbytes", 0) >= _SMALL_BYTES:
            raise _IsBulky
        return NotImplemented


def serialized_leaf(value: object) -> bytes:
    """Return a part for a leaf that is not a tensor. A state may have very many of those.

    `torch.save` makes a zip archive, which takes a hundred times as long as pickling a number. But
    `torch.load` also reads torch's older format, in which the value's pickle stands between fixed
    bytes.
    """
    if type(value) in SCALARS:
        return _OLDER_FORMAT_HEAD + pickle.dumps(value, _PROTOCOL) + _OLDER_FORMAT_TAIL
    buffer = io.BytesIO()
    try:
        _SmallValuePickler(buffer, _PROTOCOL).dump(value)
    except _IsBulky:
        return serialized(value, _BULK_PROTOCOL)
    return _OLDER_FORMAT_HEAD + buffer.getvalue() + _OLDER_FORMAT_TAIL


class PartWriter:
    """Appends parts to a data file, in large blocks. Call `finish` after the last one.

    `on_progress` is called with the size of each block that is written, and with 0 after each part.
    """

    def __init__(self, file: BinaryIO, on_progress: Callable[[int], None]) -> None:
        self._file = file
        self._on_progress = on_progress
        self._size = 0
        self._digest = xxhash.xxh3_64()
        # torch writes a tensor in dozens of small pieces. They are collected here to make fewer
        # calls to the storage, since each call may fail.
        self._small_pieces = bytearray()
        self._error: Exception | None = None

    def add(self, value: torch.Tensor | bytes) -> Part:
        """Write a tensor, or the bytes of a value that is `serialized` already."""
        offset = self._size
        self._digest.reset()
        if isinstance(value, bytes):
            self.write(value)
        else:
            torch.save(value, self)  # type: ignore[arg-type]
        if self._error is not None:
            raise self._error
        self._on_progress(0)
        return Part(offset, self._size - offset, self._digest.hexdigest())

    def finish(self) -> None:
        """Write the small pieces that are still in the buffer. This does not close the file."""
        self._write_small_pieces()

    def write(self, data: bytes | memoryview) -> int:
        """Append bytes to the current part. `torch.save` calls this, as it would on a file."""
        view = memoryview(data)
        try:
            if self._error is None:
                self._append(view)
        except Exception as error:
            # Store the error for `add` to raise. On its way through torch's C++ code it would lose
            # its class and its errno, which are needed to recognize a full disk.
            self._error = error
        return len(view)

    def flush(self) -> None:
        """Do nothing. torch calls this after each part."""

    def _append(self, view: memoryview) -> None:
        self._digest.update(view)
        self._size += len(view)
        if len(view) >= _SMALL_BYTES:
            self._write_small_pieces()
            self._write_blocks(view)
            return
        self._small_pieces += view
        if len(self._small_pieces) >= _BLOCK_BYTES:
            self._write_small_pieces()

    def _write_small_pieces(self) -> None:
        pieces, self._small_pieces = self._small_pieces, bytearray()
        self._write_blocks(memoryview(pieces))

    def _write_blocks(self, view: memoryview) -> None:
        for start in range(0, len(view), _BLOCK_BYTES):
            block = view[start : start + _BLOCK_BYTES]
            # Not every file object returns the number of bytes written.
            written = self._file.write(block) or len(block)
            if written < len(block):
                raise OSError(f"only {written} of {len(block)} bytes were written")
            self._on_progress(len(block))


def metadata_of(receipts: Sequence[Receipt], paths: Mapping[str, KeyPath], writer: str) -> bytes:
    """Make the contents of `.metadata`. Raises ConfigError if the ranks' shards do not add up.

    Each receipt lists the parts that one rank has written to its data file. `paths` maps a value's
    flat name to its keys in the nested state. `writer` is the id of the writing group (files.py).
    """
    # `values` describes each value by its name. `places` says in which file each part lies, and
    # where. If several ranks have written the same shard, only the first one's part is listed.
    values: dict[str, Any] = {}
    places: dict[MetadataIndex, object] = {}
    digests: dict[MetadataIndex, str] = {}
    for receipt in receipts:
        for entry in receipt.entries:
            index = MetadataIndex(entry.name, entry.shard.offsets if entry.shard else None)
            if index not in places:
                places[index] = checkpoint_place(receipt.file, entry.part.offset, entry.part.length)
                digests[index] = entry.part.digest
                _add_entry(values, entry)
            elif digests[index] != entry.part.digest:
                raise ConfigError(
                    f"two ranks hold different values for the same shard of {entry.name}: give "
                    "the tensors of different pipeline stages different names"
                )
    for name, value in values.items():
        if isinstance(value, TensorStorageMetadata):
            _check_covered(name, value)
    metadata = Metadata(
        state_dict_metadata=values,
        planner_data={name: paths.get(name, (name,)) for name in values},
        storage_data=places,
        storage_meta=StorageMeta(save_id=_SAVE_ID_PREFIX + writer),
    )
    return pickle.dumps(metadata)


def _add_entry(values: dict[str, Any], entry: Entry) -> None:
    """Describe a part in `values`. A tensor gets one box for each of its shards."""
    shard = entry.shard
    if shard is None:
        values[entry.name] = _NO_TENSOR
        return
    if entry.name not in values:
        properties = TensorProperties(dtype=DTYPES[shard.dtype])
        values[entry.name] = TensorStorageMetadata(properties, torch.Size(shard.shape), chunks=[])
    box = ChunkStorageMetadata(torch.Size(shard.offsets), torch.Size(shard.sizes))
    values[entry.name].chunks.append(box)


def _check_covered(name: str, tensor: TensorStorageMetadata) -> None:
    covered = sum(math.prod(box.sizes) for box in tensor.chunks)
    if covered != math.prod(tensor.size):
        raise ConfigError(
            f"the ranks of this group hold {covered} of the {math.prod(tensor.size)} elements of "
            f"{name}: shard a model over the ranks of one replica group"
        )


# ---- reading


# torch defines the plain classes of an index in this module. A newer torch may add some.
_INDEX_MODULE = sys.modules[Metadata.__module__]
# These are all that the pickle of an index may name, as (module, name).
_INDEX_NAMES = (
    PRIVATE_INDEX_NAMES
    | {("torch", name) for name in (*DTYPES, "Size")}
    | {
        (kind.__module__, kind.__name__)
        for kind in vars(_INDEX_MODULE).values()
        if isinstance(kind, type) and kind.__module__ == _INDEX_MODULE.__name__
    }
)
# torch's own writer notes the checkpoint's folder in the index. Python 3.13 has the second name.
_PATH_NAMES = frozenset({("pathlib", "PosixPath"), ("pathlib._local", "PosixPath")})


def _member_of_enum(owner: object, name: object) -> object:
    """Stand in for `getattr`, by which early releases of Python 3.11 pickle an enum's member."""
    if isinstance(owner, enum.EnumMeta) and isinstance(name, str) and name in owner.__members__:
        return owner.__members__[name]
    raise pickle.UnpicklingError(f"the attribute {name!r} is not allowed in torch's index")


class _IndexUnpickler(pickle.Unpickler):
    """Admits only what an index is made of, so that whoever writes the file cannot run code."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in _PATH_NAMES:
            # This kind of path has no methods that touch a file.
            return PurePosixPath
        if (module, name) == ("builtins", "getattr"):
            return _member_of_enum
        if (module, name) not in _INDEX_NAMES:
            raise pickle.UnpicklingError(f"{module}.{name} is not allowed in torch's index")
        return super().find_class(module, name)


def parse_metadata(data: bytes) -> Metadata:
    metadata = _IndexUnpickler(io.BytesIO(data)).load()
    if not isinstance(metadata, Metadata) or not isinstance(metadata.storage_data, dict):
        raise TypeError(f"it holds a {type(metadata).__name__}")
    return metadata


def is_of_earlier_release(metadata: bytes) -> bool:
    """Return whether an earlier release of Everstep has written this `.metadata`.

    Those releases use torch's own writer, so their files lack _SAVE_ID_PREFIX. The bytes are
    searched and not unpickled, since they may be damaged.
    """
    return _SAVE_ID_PREFIX.encode() not in metadata


def parse_part(data: bytes) -> Any:
    """Return the tensor or other value that a part holds. It loads with `weights_only=True`."""
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)


class TensorLoader:
    """Fills tensors from a checkpoint. Read each of `needed_parts`, and pass it to `fill`."""

    def __init__(self, tensors: dict[str, Any], metadata: Metadata) -> None:
        self._planner = DefaultLoadPlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
        as_stored = {name: storable(tensor) for name, tensor in tensors.items()}
        self._planner.set_up_planner(as_stored, metadata, is_coordinator=False)
        self.needed_parts: dict[MetadataIndex, list[ReadItem]] = {}
        for item in self._planner.create_local_plan().items:
            self.needed_parts.setdefault(item.storage_index, []).append(item)

    def fill(self, index: MetadataIndex, data: bytes) -> None:
        """Copy the slices that this rank needs from one part into its tensors."""
        saved_box = parse_part(data)
        for item in self.needed_parts[index]:
            # If the checkpoint was sharded in another way, this rank may need less than the box.
            needed = saved_box
            for dimension, offset in enumerate(item.storage_offsets):
                needed = needed.narrow(dimension, offset, item.lengths[dimension])
            self._planner.resolve_tensor(item).detach().copy_(needed)
