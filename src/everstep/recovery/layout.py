"""Turns a state tree into a manifest: which values can be sent, and which bytes of memory they cover.

Tensors that share memory are sent once. Of a view of a large buffer only the bytes that it covers are sent. Overlapping
views share memory again at the receiver; separate views of one storage arrive as separate tensors.
"""

import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping

import msgspec
import torch
import xxhash

from everstep.errors import ConfigError, StateMismatch
from everstep.recovery.manifest import (
    ARRAY,
    COUNTER,
    DEPTH_MAX,
    DIMENSIONS_MAX,
    DTYPES,
    FORMAT,
    INTEGER,
    LARGE_ARRAY,
    ORDERED,
    SHARDED,
    TENSOR,
    TUPLE,
    VERSION,
    Manifest,
    ShardedNode,
    TensorNode,
    dtype_name,
    pack,
)

_INT64_MIN, _UINT64_MAX = -(1 << 63), (1 << 64) - 1
_REMEDY = (
    "only dict, list, tuple, None, bool, int, float, str, bytes, tensors and numpy numbers travel; "
    "register an object whose state_dict() is made of these"
)
CHUNK_BYTES = 4 << 20
# A numpy array up to this size travels within the manifest, and a larger one as a tensor of bytes.
ARRAY_BYTES_MAX = 4 << 10
# the largest element, complex128: every tied view's offset is a whole number of its elements
_ALIGNMENT = 16
_PLAIN = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def flatten(state: Mapping[str, object]) -> tuple[bytes, dict[str, torch.Tensor]]:
    """The tree for a manifest, and its tensors by path.

    Raises ConfigError with the path of the first value that cannot be sent. A defaultdict arrives as a dict, a
    torch.Size as a tuple, a Parameter as a tensor.
    """
    for name in state:
        if type(name) is not str:
            raise ConfigError(
                f"the state's parts are called by name, not {name!r} of type {type(name).__name__}"
            )
    tensors: dict[str, torch.Tensor] = {}
    return msgspec.msgpack.encode(_packed(dict(state), "", 0, tensors)), tensors


def join(path: str, key: object) -> str:
    return f"{path}.{key}" if path else str(key)


def _packed(value: object, path: str, depth: int, tensors: dict[str, torch.Tensor]) -> object:
    if depth > DEPTH_MAX - 1 and isinstance(value, dict | list | tuple):
        raise ConfigError(f"{path[:200]}… is nested deeper than {DEPTH_MAX}, or contains itself")
    if value is None or type(value) in (bool, float, bytes):
        return value
    if type(value) is int:
        is_small = _INT64_MIN <= value <= _UINT64_MAX
        return (
            value
            if is_small
            else pack(INTEGER, value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True))
        )
    if type(value) is str:
        return _checked_text(value, path)
    if type(value) in (dict, OrderedDict, Counter, defaultdict):
        assert isinstance(value, dict)
        return _packed_dict(value, path, depth, tensors)
    if type(value) in (list, tuple, torch.Size):
        assert isinstance(value, list | tuple)
        items = [
            _packed(item, join(path, index), depth + 1, tensors) for index, item in enumerate(value)
        ]
        return items if type(value) is list else pack(TUPLE, items)
    if isinstance(value, torch.Tensor):
        while path in tensors:  # a key may look like a path
            path += "'"
        _check_tensor(local_of(value), path)
        tensors[path] = value
        number = len(tensors) - 1
        return (
            pack(SHARDED, sharded_node(value, number))
            if is_sharded(value)
            else pack(TENSOR, number)
        )
    return _packed_array(value, path, tensors)


def _packed_dict(
    value: dict[object, object], path: str, depth: int, tensors: dict[str, torch.Tensor]
) -> object:
    packed: dict[object, object] = {}
    for key, item in value.items():
        if type(key) is str:
            _checked_text(key, path)
        elif type(key) is not int or not _INT64_MIN <= key <= _UINT64_MAX:
            raise ConfigError(
                f"{path or 'the state'} has the key {key!r} of type {type(key).__name__}; use str or int"
            )
        packed[key] = _packed(item, join(path, key), depth + 1, tensors)
    if isinstance(value, OrderedDict):
        metadata = getattr(value, "_metadata", None)  # what torch hangs on a module's state_dict
        return pack(
            ORDERED, (packed, _packed(metadata, join(path, "_metadata"), depth + 1, tensors))
        )
    return pack(COUNTER, packed) if isinstance(value, Counter) else packed


def _checked_text(text: str, path: str) -> str:
    if any("\ud800" <= character <= "\udfff" for character in text):
        raise ConfigError(
            f"{path or 'the state'} contains text with lone surrogates, {text[:40]!r}; use bytes"
        )
    return text


def _check_tensor(tensor: torch.Tensor, path: str) -> None:
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        raise ConfigError(f"{path} is a {type(tensor).__name__}; {_REMEDY}")
    if tensor.layout is not torch.strided or tensor.is_nested:
        layout = "torch.nested" if tensor.is_nested else tensor.layout
        raise ConfigError(
            f"{path} is a tensor of layout {layout}; make it dense before it is registered"
        )
    if tensor.dim() > DIMENSIONS_MAX:
        raise ConfigError(f"{path} has {tensor.dim()} dimensions; at most {DIMENSIONS_MAX} travel")
    if tensor.is_quantized or dtype_name(tensor.dtype) not in DTYPES:
        raise ConfigError(
            f"{path} is a {dtype_name(tensor.dtype)} tensor, quantized; register its int_repr and scales"
        )
    if tensor.device.type == "meta":
        raise ConfigError(
            f"{path} is on the meta device and has no bytes; materialize it before it is registered"
        )


def _packed_array(value: object, path: str, tensors: dict[str, torch.Tensor]) -> object:
    numpy = sys.modules.get("numpy")  # a numpy value exists only where numpy was imported
    if numpy is None or (type(value) is not numpy.ndarray and not isinstance(value, numpy.generic)):
        raise ConfigError(f"{path} is a {type(value).__name__}; {_REMEDY}")
    array = numpy.asarray(value)
    little = array.astype(array.dtype.newbyteorder("<"), copy=False)
    if array.dtype.kind not in "biufc" or array.dtype.itemsize > (
        16 if array.dtype.kind == "c" else 8
    ):
        raise ConfigError(
            f"{path} is a numpy value of dtype {array.dtype}; only numbers, bool and complex travel"
        )
    if array.nbytes > ARRAY_BYTES_MAX:
        data = torch.from_numpy(little.flatten().view(numpy.uint8))
        packed_data = _packed(data, join(path, "bytes"), 0, tensors)
        return pack(LARGE_ARRAY, (little.dtype.str, array.shape, packed_data))
    return pack(
        ARRAY, (little.dtype.str, array.shape, little.tobytes(), type(value) is not numpy.ndarray)
    )


class _Placed(msgspec.Struct, frozen=True):
    """A tensor and the bytes of its storage that it covers."""

    number: int
    path: str
    tensor: torch.Tensor
    begin: int
    end: int

    def node(self, region: int, base: int) -> TensorNode:
        """`base`: where the region begins in the storage."""
        offset = (self.begin - base) // self.tensor.element_size()
        shape, strides = tuple(self.tensor.shape), tuple(self.tensor.stride())
        return TensorNode(self.path, region, dtype_name(self.tensor.dtype), shape, strides, offset)


def lay_out(
    state: Mapping[str, object], chunk_bytes: int = CHUNK_BYTES
) -> tuple[Manifest, list[torch.Tensor]]:
    """The manifest, and what to copy each region from: a view of its bytes, or a tensor to be made contiguous.

    Raises ConfigError with the path of a value that cannot be sent. Does not read the tensors' bytes.
    """
    tree, tensors = flatten(state)
    by_storage: dict[tuple[object, ...], list[_Placed]] = {}
    for number, (path, tensor) in enumerate(tensors.items()):
        placed = _place(number, path, local_of(tensor))
        key: tuple[object, ...] = ("empty", number)  # storages without bytes share the address 0
        if placed.begin != placed.end:
            key = (placed.tensor.device, placed.tensor.untyped_storage().data_ptr())
        by_storage.setdefault(key, []).append(placed)
    nodes: dict[int, TensorNode] = {}
    sources: list[torch.Tensor] = []
    for sharing in by_storage.values():
        for tied in _overlapping(sharing):
            sources.append(_region_of(tied, len(sources), nodes))
    sizes = tuple(source.numel() * source.element_size() for source in sources)
    in_order = tuple(nodes[number] for number in range(len(nodes)))
    return Manifest(FORMAT, VERSION, chunk_bytes, sizes, in_order, tree), sources


def as_bytes(source: torch.Tensor) -> torch.Tensor:
    """The elements' bytes in C order as a flat uint8 tensor; shares memory where `source` is contiguous."""
    if not source.is_contiguous():
        source = _as_plain(source).contiguous()
    return raw_view(
        source,
        int(source.storage_offset()) * source.element_size(),
        source.numel() * source.element_size(),
    )


def raw_view(tensor: torch.Tensor, begin: int, size: int) -> torch.Tensor:
    """`size` bytes of a tensor's storage."""
    view = torch.empty(0, dtype=torch.uint8, device=tensor.device)
    return view.set_(tensor.untyped_storage(), begin, (size,), (1,))


def _as_plain(tensor: torch.Tensor) -> torch.Tensor:
    """The same view with integers of the same width: torch cannot copy every dtype, such as int4."""
    view = torch.empty(
        0, dtype=_PLAIN.get(tensor.element_size(), tensor.dtype), device=tensor.device
    )
    return view.set_(
        tensor.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride()
    )


def _place(number: int, path: str, tensor: torch.Tensor) -> _Placed:
    tensor = tensor.resolve_conj().resolve_neg()  # lazy flags are no part of the bytes
    begin = int(tensor.storage_offset()) * tensor.element_size()
    covered = 0
    if tensor.numel():
        covered = 1 + sum(
            (n - 1) * stride for n, stride in zip(tensor.shape, tensor.stride(), strict=True)
        )
    placed = _Placed(number, path, tensor, begin, begin + covered * tensor.element_size())
    if covered and placed.end > tensor.untyped_storage().nbytes():
        raise ConfigError(
            f"{path} has had its storage taken away; gather it before it is registered"
        )
    return placed


def _overlapping(sharing: list[_Placed]) -> list[list[_Placed]]:
    """Groups of views of one storage, such that views of different groups have no byte in common."""
    groups: list[list[_Placed]] = []
    end = -1
    for placed in sorted(sharing, key=lambda p: (p.begin, p.number)):
        if placed.begin < end:
            groups[-1].append(placed)
        else:
            groups.append([placed])
        end = max(end, placed.end)
    return groups


def _region_of(tied: list[_Placed], region: int, nodes: dict[int, TensorNode]) -> torch.Tensor:
    first = tied[0]
    if (
        len(tied) == 1
        and first.end - first.begin > first.tensor.numel() * first.tensor.element_size()
    ):
        # A sparse view that nothing else shares, such as a column: its elements are worth sending, the gaps are not.
        nodes[first.number] = contiguous_node(first.path, region, first.tensor)
        return first.tensor
    base = first.begin if len(tied) == 1 else first.begin - first.begin % _ALIGNMENT
    for placed in tied:
        nodes[placed.number] = placed.node(region, base)
    # Storages made of one foreign buffer share an address but not a size: take the one that reaches to the end.
    last = max(tied, key=lambda placed: placed.end)
    return raw_view(last.tensor, base, last.end - base)


def contiguous_node(path: str, region: int, tensor: torch.Tensor) -> TensorNode:
    """Of a tensor that fills a region alone, without gaps."""
    shape = tuple(tensor.shape)
    strides = tuple(torch.empty(shape, device="meta").stride())
    return TensorNode(path, region, dtype_name(tensor.dtype), shape, strides)


# ---- tensors that are spread over the ranks of a group (DTensor)


def is_sharded(value: object) -> bool:
    """Whether the tensor is spread over a group's ranks. Then each rank sends its local part, and how it is spread.

    Rank r of a joining group copies from rank r of another, which has the same part of the same tensor. The joiner
    builds its tensors on its own mesh. torch.distributed.tensor is never imported here: if it was not, no state has
    such tensors.
    """
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part, without a copy. Waits for a collective that is still computing it."""
    if not is_sharded(tensor):
        return tensor.detach()
    with torch.no_grad():
        local: torch.Tensor = tensor.to_local()  # type: ignore[attr-defined]
    return local.detach()


def sharded_node(tensor: torch.Tensor, part: int = 0) -> ShardedNode:
    return ShardedNode(_spread(tensor), tuple(tensor.shape), tuple(tensor.stride()), part)


class Meshes:
    """How this member's own tensors are spread, to build a peer's tensors on the same meshes."""

    def __init__(self, own: object) -> None:
        self._found: dict[str, torch.Tensor] = {}
        self._collect(own)

    def build(self, node: ShardedNode, local: object) -> object:
        """Raises StateMismatch if none of this member's tensors is spread like that."""
        like = self._found.get(node.spread)
        if like is None or not isinstance(local, torch.Tensor):
            raise StateMismatch(
                f"the peer's state has a {node}; no tensor of this member's is spread like that"
            )
        made: object = type(like).from_local(  # type: ignore[attr-defined]
            local,
            like.device_mesh,  # type: ignore[attr-defined]
            like.placements,  # type: ignore[attr-defined]
            run_check=False,  # a collective, and the peer's ranks agree
            shape=torch.Size(node.shape),
            stride=node.strides,
        )
        return made

    def _collect(self, value: object) -> None:
        if is_sharded(value):
            assert isinstance(value, torch.Tensor)
            self._found.setdefault(_spread(value), value)
        elif isinstance(value, Mapping):
            for item in value.values():
                self._collect(item)
        elif isinstance(value, list | tuple):
            for item in value:
                self._collect(item)


def _spread(tensor: torch.Tensor) -> str:
    """Mesh, this rank's position in it, and placements. If they are equal, this rank has equal parts of the tensors."""
    mesh = tensor.device_mesh  # type: ignore[attr-defined]
    # Where all groups are one world of torch.distributed, the same rank of another group has other numbers.
    ranks = xxhash.xxh3_64_hexdigest(str((mesh.mesh - mesh.mesh.min()).tolist()).encode())[:8]
    names = "" if mesh.mesh_dim_names is None else f" {'/'.join(mesh.mesh_dim_names)}"
    shape = "x".join(str(size) for size in mesh.mesh.shape)
    at = mesh.get_coordinate()
    placements = ", ".join(_placement(placement) for placement in tensor.placements)  # type: ignore[attr-defined]
    return f"[{placements}] on a {mesh.device_type} mesh {shape}{names} (ranks {ranks}) at {at}"


def _placement(placement: object) -> str:
    known = (getattr(placement, name, None) for name in ("dim", "reduce_op", "split_factor"))
    return f"{type(placement).__name__}({', '.join(str(value) for value in known if value is not None)})"
