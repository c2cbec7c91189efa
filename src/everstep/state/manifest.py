"""Defines the manifest, which describes a state's structure without its tensors' bytes.

A donor sends it first, so that the joiner can check the state and allocate memory. The tensors'
bytes are the payload, which is little endian and is sent in chunks. It consists of regions, one
after another without gaps. A *region* is the memory of one tensor, or of several that overlap.

The manifest's `tree` is the state's nested containers and plain values, encoded as MessagePack.
`pack` encodes the types that MessagePack lacks as extension types: references to tensors,
containers other than dict and list, large and complex numbers, and numpy values.

`build` turns the tree back into a state. `decode` reads a manifest that a peer has sent, and trusts
nothing. It checks that the tree can be built, and that every tensor lies inside its region.
"""

import bisect
import importlib
import itertools
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec
import torch

from everstep.errors import ConfigError, RemoteProtocolError
from everstep.state.origins import Origin, note_origin

FORMAT = "everstep-state"
VERSION = 2
DEPTH_MAX = 64
DIMENSIONS_MAX = 64
# The limit for one rank's plain values together with the descriptions of its tensors. MessagePack
# and pickle allow 4 GiB in one value, and the pickle in a checkpoint may double the size.
DESCRIPTION_BYTES_MAX = 1 << 30
CHUNK_BYTES_MIN = 1 << 10
CHUNK_BYTES_MAX = 64 << 20
DIGEST_BYTES = 8  # xxh3_64
_ITEM_BYTES_MAX = 16  # complex128
_INT64_MAX = (1 << 63) - 1
# numpy's bools, integers, floats and complex numbers can be sent. Other kinds may hold pointers.
NUMBER_KINDS = "biufc"
# These are the types of the values that MessagePack has itself, and that contain no other values.
SCALARS = frozenset({type(None), bool, int, float, str, bytes})

# Quantized tensors carry scales and zero points outside their storage; raw bytes would lose them.
_QUANTIZED = {"qint8", "qint32", "quint8", "quint4x2", "quint2x4"}


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


# Tensors of these dtypes can be sent.
DTYPES: dict[str, torch.dtype] = {
    dtype_name(value): value
    for value in vars(torch).values()
    if isinstance(value, torch.dtype) and dtype_name(value) not in _QUANTIZED
}


class TensorNode(msgspec.Struct, frozen=True, array_like=True):
    """A tensor as a strided view of a region.

    `strides` and `offset` count elements. No two tensors of a state have the same path.
    """

    path: str
    region: int
    dtype: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0

    def __str__(self) -> str:
        return f"{self.dtype} tensor of shape {self.shape}"


class ShardedNode(msgspec.Struct, frozen=True, array_like=True):
    """How a tensor is spread over a group's ranks.

    `spread` describes the device mesh and the placements (sharded.py). `shape` and `strides` are
    those of the whole tensor. `part` is the index of this rank's local part in `Manifest.tensors`.
    """

    spread: str
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    part: int

    def __str__(self) -> str:
        return f"tensor of shape {self.shape} spread {self.spread}"


class Sharded(msgspec.Struct, frozen=True):
    """Stands for a DTensor when `build` makes no tensors. `local` describes this rank's part."""

    node: ShardedNode
    local: object

    def __str__(self) -> str:
        return f"{self.node}, {self.local} of it here"


class Tagged(msgspec.Struct, frozen=True):
    """A value together with a struct that says what it stands for (state/contents/tags.py)."""

    tag: Any
    content: Any


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The description of a state, without the bytes of its tensors."""

    format: str
    version: int
    chunk_bytes: int
    # These are the sizes of the regions, in the order of the payload.
    region_bytes: tuple[int, ...]
    tensors: tuple[TensorNode, ...]
    tree: bytes
    # The digest of each chunk's first bytes. With it a joiner can tell cheaply that its own version
    # of a chunk differs. A manifest on disk has no samples.
    samples: bytes = b""
    # These regions were on a GPU in the process that sent or saved them. None means unknown.
    # Stored checksums of batches cover the encoded manifest, so the default must not change.
    on_gpu: tuple[int, ...] | None = ()

    @property
    def total_bytes(self) -> int:
        return sum(self.region_bytes)

    def is_laid_out_as(self, other: Manifest) -> bool:
        """Return whether the tensors have the same places in both payloads. Values may differ."""
        return self._layout() == other._layout()

    def _layout(self) -> Manifest:
        return msgspec.structs.replace(self, tree=b"", samples=b"", on_gpu=())


class Chunks:
    """Cuts the payload into chunks of at most `chunk_bytes`.

    Small regions are packed together into chunks. A *large* region, of at least `chunk_bytes / 16`,
    shares no chunk with other regions. So a joiner need not fetch a large tensor that it already
    has, such as a frozen weight, even if the small weights next to it in the payload have changed.
    """

    def __init__(self, region_bytes: Sequence[int], chunk_bytes: int) -> None:
        # `_regions` has the numbers of the regions that are not empty. `_region_starts` has the
        # offset of each in the payload, followed by the payload's size.
        self._regions = [region for region, size in enumerate(region_bytes) if size]
        sizes = (region_bytes[region] for region in self._regions)
        self._region_starts = list(itertools.accumulate(sizes, initial=0))
        self.total_bytes = self._region_starts[-1]
        # The offset of each chunk in the payload. The payload's size is appended at the end, so
        # that chunk `i` always ends at `_chunk_starts[i + 1]`.
        self._chunk_starts = [0]
        was_large = False
        for begin, end in itertools.pairwise(self._region_starts):
            is_large = 16 * (end - begin) >= chunk_bytes
            chunk_start = self._chunk_starts[-1]
            overflows_chunk = end - chunk_start > chunk_bytes
            needs_new_chunk = is_large or was_large or overflows_chunk
            is_chunk_empty = begin <= chunk_start
            if needs_new_chunk and not is_chunk_empty:
                self._chunk_starts.append(begin)
            # Cut a region that is longer than one chunk every `chunk_bytes`.
            self._chunk_starts.extend(range(self._chunk_starts[-1] + chunk_bytes, end, chunk_bytes))
            was_large = is_large
        self.count = len(self._chunk_starts) if self.total_bytes else 0
        self._chunk_starts.append(self.total_bytes)

    def size(self, first: int, end: int | None = None) -> int:
        """Return the size in bytes of chunk `first`, or of the chunks in `range(first, end)`."""
        if end is None:
            end = first + 1
        return self._chunk_starts[end] - self._chunk_starts[first]

    def pieces(self, index: int) -> Iterator[tuple[int, int, int]]:
        """Yield (region, begin, end) for each piece of a chunk.

        `begin` and `end` count from the start of that region.
        """
        begin = self._chunk_starts[index]
        end = self._chunk_starts[index + 1]
        position = bisect.bisect_right(self._region_starts, begin) - 1
        while begin < end:
            region_start, region_end = self._region_starts[position : position + 2]
            piece_end = min(region_end, end)
            yield self._regions[position], begin - region_start, piece_end - region_start
            begin = piece_end
            position += 1


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The largest manifest and state that a receiver accepts from a peer, and a donor serves."""

    # The addition leaves room for the samples of all chunks, and for a transport's header.
    manifest_bytes: int = DESCRIPTION_BYTES_MAX + (64 << 20)
    payload_bytes: int = 1 << 42
    chunks: int = 1 << 22


encode: Callable[[object], bytes] = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(Manifest)


def decode(data: bytes | bytearray, limits: Limits) -> Manifest:
    """Decode and check a manifest. Raise RemoteProtocolError if it is invalid or too large."""
    if len(data) > limits.manifest_bytes:
        raise RemoteProtocolError(
            f"the manifest has {len(data)} bytes; at most {limits.manifest_bytes} are accepted"
        )
    try:
        manifest = _decoder.decode(data)
        _check_header(manifest, limits)
        for node in manifest.tensors:
            check_node(node, manifest.region_bytes)
        # This builds the tree without data, only to check it: each tensor stays a TensorNode.
        tree = build(manifest)
    except (
        msgspec.MsgspecError,
        ValueError,
        TypeError,
        LookupError,
        OverflowError,
        RecursionError,
        MemoryError,
    ) as error:
        raise RemoteProtocolError(f"undecodable manifest: {str(error)[:200]}") from error
    if type(tree) is not dict or any(type(name) is not str for name in tree):
        raise RemoteProtocolError("the root of the state is not a dict of names")
    return manifest


# ---- extension types, for values that MessagePack lacks

# These are the codes of the extensions. They are part of the format.
TENSOR, SHARDED, ARRAY, TUPLE, ORDERED, COUNTER, INTEGER, LARGE_ARRAY = range(8)
# PAIRS is a dict whose keys are not all strings or 64-bit integers, as a list of (key, value).
PAIRS, SET, FROZENSET, DEQUE, BYTEARRAY, COMPLEX, RANGE = range(8, 15)
# Only in-memory checkpoints have this one.
TAGGED = 15


def pack(code: int, value: object) -> msgspec.msgpack.Ext:
    """Return the value as an extension in the tree, which `build` unpacks."""
    return msgspec.msgpack.Ext(code, encode(value))


def build(
    manifest: Manifest,
    make_tensor: Callable[[TensorNode], object] = lambda node: node,
    make_sharded: Callable[[ShardedNode, object], object] = Sharded,
    make_tagged: Callable[[bytes, object], object] = Tagged,
) -> dict[str, object]:
    """Decode the tree. `make_tensor` makes each of its tensors, and `make_sharded` each DTensor.

    With the defaults the tree is built *without data*: a TensorNode stands for each tensor, and a
    Sharded for each DTensor. That is enough to check a state before its bytes have arrived.
    """
    on_gpu = frozenset(manifest.on_gpu or ())
    elsewhere = Origin.UNKNOWN if manifest.on_gpu is None else Origin.HOST

    def tensor(number: int) -> object:
        node = manifest.tensors[number]
        made = make_tensor(node)
        note_origin(made, Origin.GPU if node.region in on_gpu else elsewhere)
        return made

    def sharded(value: object) -> object:
        node = msgspec.convert(value, ShardedNode)
        _check_shape(node)
        return make_sharded(node, make_tensor(manifest.tensors[node.part]))

    makers: dict[int, Callable[[Any], object]] = {
        TENSOR: tensor,
        SHARDED: sharded,
        ARRAY: _array,
        LARGE_ARRAY: _large_array,
        TUPLE: tuple,
        ORDERED: _ordered,
        COUNTER: Counter,
        INTEGER: lambda data: int.from_bytes(data, "little", signed=True),
        PAIRS: dict,
        SET: set,
        FROZENSET: frozenset,
        DEQUE: lambda parts: deque(*parts),
        # `memoryview` rejects an integer, which `bytearray` would treat as a size to allocate.
        BYTEARRAY: lambda data: bytearray(memoryview(data)),
        COMPLEX: lambda parts: complex(*parts),
        RANGE: lambda parts: range(*parts),
        TAGGED: lambda parts: make_tagged(*parts),
    }

    tree: dict[str, object] = _unpack(manifest.tree, makers)
    return tree


def names_in(manifest: Manifest) -> list[str]:
    """Return the names of the state's entries, without building them."""
    return list(msgspec.msgpack.decode(manifest.tree, type=dict[str, msgspec.Raw]))


def with_only(manifest: Manifest, names: Iterable[str]) -> Manifest:
    """Return a manifest from which `build` makes only those of these entries that exist."""
    entries = msgspec.msgpack.decode(manifest.tree, type=dict[str, msgspec.Raw])
    tree = encode({name: entries[name] for name in names if name in entries})
    return msgspec.structs.replace(manifest, tree=tree)


def _unpack(data: bytes | memoryview, makers: dict[int, Callable[[Any], object]]) -> Any:
    # As a closure this would refer to itself, and keep the caller's tensors until a collection.
    return msgspec.msgpack.decode(
        data, ext_hook=lambda code, packed: makers[code](_unpack(packed, makers))
    )


def _ordered(parts: tuple[dict[str | int, object], object]) -> OrderedDict[str | int, object]:
    values, metadata = parts
    ordered = OrderedDict(values)
    # torch attaches the attribute `_metadata` to a module's state_dict.
    if metadata is not None:
        ordered._metadata = metadata  # type: ignore[attr-defined]
    return ordered


def _array(parts: tuple[str, tuple[int, ...], bytes, bool]) -> object:
    """Return a numpy array, or a numpy scalar."""
    dtype, shape, data, is_scalar = parts
    array = _numpy_for(dtype).ndarray(shape, dtype, bytearray(data))
    return array[()] if is_scalar else array


def _large_array(parts: tuple[str, tuple[int, ...], object]) -> object:
    """Return a numpy array that views the memory of the uint8 tensor in which it was sent.

    If the tree is built without data, the tensor is a TensorNode. Then check its size, and return
    None.
    """
    dtype, shape, data = parts
    numpy = _numpy_for(dtype)
    if isinstance(data, torch.Tensor):
        return data.numpy().view(dtype).reshape(shape)
    # Broadcasting one element gives the array's size without allocating the array.
    size = numpy.broadcast_to(numpy.empty((), dtype), shape).nbytes
    is_bytes = isinstance(data, TensorNode) and data.dtype == "uint8"
    if not is_bytes or (data.shape, data.strides) != ((size,), (1,)):  # type: ignore[attr-defined]
        raise ValueError(f"a numpy array of {size} bytes cannot be stored in {data}")
    return None


def _numpy_for(dtype: str) -> Any:
    """Import and return numpy, after checking that a dtype from the manifest is numeric."""
    try:
        numpy = importlib.import_module("numpy")
    except ImportError as error:
        raise ConfigError(
            "the peer's state contains numpy values; install numpy here as well"
        ) from error
    if numpy.dtype(dtype).kind not in NUMBER_KINDS:
        raise ValueError(f"a numpy array has the dtype {dtype}, which is not numeric")
    return numpy


# ---- checks


def _check_header(manifest: Manifest, limits: Limits) -> None:
    if manifest.format != FORMAT or manifest.version != VERSION:
        raise RemoteProtocolError(
            f"the manifest has format {manifest.format[:40]!r} version {manifest.version}, "
            f"but this release reads {FORMAT!r} version {VERSION}"
        )
    if not CHUNK_BYTES_MIN <= manifest.chunk_bytes <= CHUNK_BYTES_MAX:
        raise RemoteProtocolError(
            f"the manifest has chunks of {manifest.chunk_bytes} bytes; "
            f"{CHUNK_BYTES_MIN} to {CHUNK_BYTES_MAX} are accepted"
        )
    if any(size < 0 for size in manifest.region_bytes):
        raise RemoteProtocolError("the manifest has a region of negative size")
    payload_max = min(limits.payload_bytes, limits.chunks * manifest.chunk_bytes)
    if manifest.total_bytes > payload_max:
        raise RemoteProtocolError(
            f"the state has {manifest.total_bytes} bytes; at most {payload_max} are accepted"
        )
    if manifest.samples:
        chunks = Chunks(manifest.region_bytes, manifest.chunk_bytes).count
        if len(manifest.samples) != chunks * DIGEST_BYTES:
            raise RemoteProtocolError(
                f"the manifest has {len(manifest.samples)} bytes of samples for {chunks} chunks; "
                f"each chunk needs {DIGEST_BYTES}"
            )


def _check_shape(node: TensorNode | ShardedNode) -> None:
    if len(node.shape) > DIMENSIONS_MAX or len(node.strides) != len(node.shape):
        raise RemoteProtocolError(
            f"a tensor has {len(node.shape)} dimensions and {len(node.strides)} strides; "
            f"the numbers must be equal, and at most {DIMENSIONS_MAX}"
        )
    if any(not 0 <= n <= _INT64_MAX for n in (*node.shape, *node.strides)):
        raise RemoteProtocolError(
            f"a number in shape {node.shape} or strides {node.strides} is negative or too large"
        )
    # A size of 0 counts as 1, so that it does not hide an overflow of the other sizes.
    if math.prod(n or 1 for n in node.shape) * _ITEM_BYTES_MAX > _INT64_MAX:
        raise RemoteProtocolError(f"shape {node.shape} overflows")


def check_node(node: TensorNode, region_bytes: tuple[int, ...]) -> None:
    """Raise RemoteProtocolError unless torch can make this tensor, and it lies in its region."""
    _check_shape(node)
    dtype = DTYPES.get(node.dtype)
    if (
        dtype is None
        or not 0 <= node.region < len(region_bytes)
        or not 0 <= node.offset <= _INT64_MAX
    ):
        raise RemoteProtocolError(
            f"a tensor has an invalid dtype ({node.dtype[:40]!r}), offset ({node.offset}) "
            f"or region ({node.region})"
        )
    # This is the index of the tensor's last element in its region.
    last = node.offset + sum(
        (max(size, 1) - 1) * stride for size, stride in zip(node.shape, node.strides, strict=True)
    )
    # torch computes with the strides even if the tensor is empty.
    if (last + 1) * dtype.itemsize > _INT64_MAX:
        raise RemoteProtocolError(f"the strides of a {node} overflow")
    end = node.offset if math.prod(node.shape) == 0 else last + 1
    if end * dtype.itemsize > region_bytes[node.region]:
        raise RemoteProtocolError(
            f"a {node} reaches beyond its region of {region_bytes[node.region]} bytes"
        )
