"""Prepares a state for sending: checks its values, and finds the memory that its tensors cover.

A donor does this in a live recovery, and checkpoints use it too. The result is a *manifest*, which
describes the state without its tensors' bytes.

The bytes are sent in regions. Suppose that the state holds the views `b[0:10]`, `b[5:20]` and
`b[50:60]` of a large buffer `b`. The first two overlap, so they form one region: their bytes are
sent once, and they share memory again at the receiver. The third is a region of its own, and
arrives as a separate tensor. The rest of `b` is not sent.
"""

import contextlib
import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
import torch

from everstep.errors import ConfigError, RemoteProtocolError
from everstep.state.compared_int import ComparedInt
from everstep.state.manifest import (
    ARRAY,
    BYTEARRAY,
    COMPLEX,
    COUNTER,
    DEPTH_MAX,
    DEQUE,
    DESCRIPTION_BYTES_MAX,
    DIMENSIONS_MAX,
    DTYPES,
    FORMAT,
    FROZENSET,
    INTEGER,
    LARGE_ARRAY,
    NUMBER_KINDS,
    ORDERED,
    PAIRS,
    RANGE,
    SCALARS,
    SET,
    SHARDED,
    TAGGED,
    TENSOR,
    TUPLE,
    VERSION,
    Limits,
    Manifest,
    Tagged,
    TensorNode,
    check_node,
    dtype_name,
    encode,
    pack,
)
from everstep.state.origins import Origin, origin_of
from everstep.state.sharded import is_sharded, local_of, sharded_node

# MessagePack has integers within these bounds.
_INT64_MIN = -(1 << 63)
_UINT64_MAX = (1 << 64) - 1
_REMEDY = (
    "only dict, list, tuple, set, deque, None, numbers, str, bytes, tensors and numpy numbers "
    "can be sent; register an object whose state_dict() is made of these"
)
_KEY_REMEDY = (
    "use strings, numbers or tuples of them. For a module or a parameter use its name, which is "
    "the same in every process"
)
_KEY_CHARS_MAX = 80
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_PLAIN_KEYS = frozenset({str, int})
# A manifest needs at most this many bytes for a tensor besides its path, and for each dimension.
_NODE_BYTES = 96
_DIMENSION_BYTES = 18
_SIZE_REMEDY = "Keep bulk data in a few large tensors or numpy arrays, or register less of it"
CHUNK_BYTES = 4 << 20
# A numpy array up to this size travels within the manifest, and a larger one as a tensor of bytes.
ARRAY_BYTES_MAX = 4 << 10
# A shared region begins at a multiple of the largest element's size (complex128). So the offset of
# every view in it is a whole number of that view's elements.
_ALIGNMENT = 16
_INTEGERS_BY_WIDTH = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def flatten(state: Mapping[str, object]) -> tuple[bytes, dict[str, torch.Tensor]]:
    """Return the encoded tree for a manifest, and the state's tensors by path.

    The *tree* is the state with each tensor replaced by its number, which is its position in the
    returned dict. A *path* is the keys that lead to a value, joined by dots.

    Raise ConfigError with the path of the first value that cannot be sent. A defaultdict arrives as
    a dict, a torch.Size as a tuple, and a Parameter as a tensor.
    """
    tensors: dict[str, torch.Tensor] = {}
    return _encoded_tree(state, tensors), tensors


def _encoded_tree(state: Mapping[str, object], tensors: dict[str, torch.Tensor]) -> bytes:
    for name in state:
        if type(name) is not str:
            raise ConfigError(
                f"the name of a part of the state must be a string, not {name!r} of type "
                f"{type(name).__name__}"
            )
    try:
        return encode(_packed(dict(state), path="", depth=0, tensors=tensors))
    except msgspec.EncodeError as error:
        # MessagePack has no value of 4 GiB or more.
        raise ConfigError(f"a plain value is too large ({error}). {_SIZE_REMEDY}") from None


class _CheckOnly(dict[str, torch.Tensor]):
    """A dict of tensors whose type tells `_packed` to check large arrays without copying them."""


def check_travels(state: Mapping[str, object]) -> None:
    """Raise ConfigError for a value that cannot be sent. This does not copy large arrays."""
    tensors = _CheckOnly()
    _encoded_tree(state, tensors)
    for number, (path, tensor) in enumerate(tensors.items()):
        # `_locate` raises ConfigError if the tensor's storage has been freed.
        _locate(number, path, local_of(tensor))


def check_size(state: Mapping[str, object]) -> None:
    """Raise ConfigError if the state as a whole is too large to be sent."""
    tensors = _CheckOnly()
    if excess := excess_of(_encoded_tree(state, tensors), tensors):
        raise ConfigError(excess)


def excess_of(tree: bytes, tensors: Mapping[str, torch.Tensor]) -> str:
    """Say which limit of a joiner a flattened state exceeds, and what to do. Return "" if none."""
    payload_bytes = sum(local_of(tensor).nbytes for tensor in tensors.values())
    payload_max = Limits().payload_bytes
    if payload_bytes > payload_max:
        return (
            f"the state has {payload_bytes >> 30:,} GiB of tensors on one rank, and the limit is "
            f"{payload_max >> 30:,} GiB. Shard them over more ranks"
        )
    nodes_bytes = sum(
        len(path.encode()) + _NODE_BYTES + _DIMENSION_BYTES * tensor.dim()
        for path, tensor in tensors.items()
    )
    description_bytes = len(tree) + nodes_bytes
    if description_bytes <= DESCRIPTION_BYTES_MAX:
        return ""
    parts = msgspec.msgpack.decode(tree, type=dict[str, msgspec.Raw])
    largest = max(parts, key=lambda name: len(parts[name]))
    return (
        f"the state has {math.ceil(description_bytes / (1 << 20)):,} MiB of plain values and "
        f"descriptions of its {len(tensors):,} tensors, and the limit is "
        f"{DESCRIPTION_BYTES_MAX >> 20:,} MiB. The largest part is {largest!r}. {_SIZE_REMEDY}"
    )


def join(path: str, key: object) -> str:
    return f"{path}.{key}" if path else str(key)


def _packed(value: object, path: str, depth: int, tensors: dict[str, torch.Tensor]) -> object:
    """Return the value in a form that MessagePack can encode, and add its tensors to `tensors`.

    A type that MessagePack lacks is wrapped by `pack`, with a code such as TUPLE that names it.
    """
    if depth >= DEPTH_MAX and isinstance(value, _CONTAINERS):
        raise ConfigError(f"{path[:200]}… is nested deeper than {DEPTH_MAX}, or contains itself")
    if value is None or type(value) in (bool, float, bytes):
        return value
    if type(value) is ComparedInt:
        value = int(value)
    if type(value) is int:
        if _INT64_MIN <= value <= _UINT64_MAX:
            return value
        # This many bytes always leave room for the sign bit.
        length = value.bit_length() // 8 + 1
        return pack(INTEGER, value.to_bytes(length, "little", signed=True))
    if type(value) is str:
        return _checked_text(value, path)
    if type(value) in (dict, OrderedDict, Counter, defaultdict):
        assert isinstance(value, dict)
        return _packed_dict(value, path, depth, tensors)
    if type(value) in (list, tuple, torch.Size):
        assert isinstance(value, list | tuple)
        items = _packed_items(value, path, depth, tensors)
        return items if type(value) is list else pack(TUPLE, items)
    if type(value) is deque:
        return pack(DEQUE, (_packed_items(value, path, depth, tensors), value.maxlen))
    if type(value) is set or type(value) is frozenset:
        members = _packed_members(list(value), path, depth)
        return pack(SET if type(value) is set else FROZENSET, members)
    if type(value) is bytearray:
        return pack(BYTEARRAY, value)
    if type(value) is complex:
        return pack(COMPLEX, (value.real, value.imag))
    if type(value) is range:
        numbers = (value.start, value.stop, value.step)
        return pack(RANGE, _packed_items(numbers, path, depth, tensors))
    if type(value) is Tagged:
        return pack(TAGGED, (encode(value.tag), _packed(value.content, path, depth, tensors)))
    if isinstance(value, torch.Tensor):
        # Make the path unique. `{"a.b": x}` and `{"a": {"b": y}}` both give the path "a.b".
        while path in tensors:
            path += "'"
        # `local_of` returns this rank's shard of a DTensor, or all of any other tensor.
        _check_tensor(local_of(value), path)
        tensors[path] = value
        number = len(tensors) - 1
        if is_sharded(value):
            return pack(SHARDED, sharded_node(value, number))
        return pack(TENSOR, number)
    return _packed_array(value, path, tensors)


def _packed_items(
    items: Collection[object], path: str, depth: int, tensors: dict[str, torch.Tensor]
) -> object:
    # Another thread of the script may be changing the container.
    items = list(items)
    if SCALARS.issuperset(map(type, items)) and (encoded := _encoded_at_once(items)):
        return encoded
    return [
        _packed(item, join(path, index), depth + 1, tensors) for index, item in enumerate(items)
    ]


def _packed_members(members: list[Any], path: str, depth: int) -> object:
    """Sort a set, so that it has the same bytes although each process hashes strings differently."""
    types = set(map(type, members))
    if not (types <= _PLAIN_KEYS and _encoded_at_once(members)):
        return sorted((_packed_key(each, path, depth) for each in members), key=encode)
    # Stored checksums depend on the order of the encodings. These numbers have that order anyway.
    return sorted(members, key=None if types == {int} and min(members) >= 0 else encode)


def _packed_dict(
    value: dict[object, object], path: str, depth: int, tensors: dict[str, torch.Tensor]
) -> object:
    packed = _packed_pairs(dict(value), path, depth, tensors)
    if isinstance(value, OrderedDict):
        # torch attaches this attribute to a module's state_dict.
        metadata = getattr(value, "_metadata", None)
        packed_metadata = _packed(metadata, join(path, "_metadata"), depth + 1, tensors)
        return pack(ORDERED, (packed, packed_metadata))
    return pack(COUNTER, packed) if isinstance(value, Counter) else packed


def _packed_pairs(
    value: dict[object, object], path: str, depth: int, tensors: dict[str, torch.Tensor]
) -> object:
    """Pack a dict's items as a MessagePack map, or as PAIRS if a key is no plain str or int."""
    has_only_scalars = SCALARS.issuperset(map(type, value.values()))
    is_flat = has_only_scalars and _PLAIN_KEYS.issuperset(map(type, value))
    if is_flat and (encoded := _encoded_at_once(value)):
        return encoded
    pairs = [
        (_packed_key(key, path, depth), _packed(item, join(path, key), depth + 1, tensors))
        for key, item in value.items()
    ]
    has_plain_keys = all(type(key) in _PLAIN_KEYS for key, _ in pairs)
    return dict(pairs) if has_plain_keys else pack(PAIRS, pairs)


def _encoded_at_once(scalars: list[object] | dict[object, object]) -> msgspec.Raw | None:
    """Encode a container of scalars without a call for each of them, which is many times faster.

    Return None if one of them needs `_packed`: a very large integer, or text that is not valid.
    """
    try:
        return msgspec.Raw(encode(scalars))
    except OverflowError, UnicodeEncodeError:
        return None


def _packed_key(key: object, path: str, depth: int) -> object:
    """Pack a key of a dict, or a member of a set. It must equal its copy in another process."""
    if type(key) is str:
        return _checked_text(key, path)
    tensors: dict[str, torch.Tensor] = {}
    with contextlib.suppress(ConfigError):
        packed = _packed(key, path, depth + 1, tensors)
        # A key must not contain a tensor: its hash is its address, which differs between processes.
        if not tensors:
            return packed
    shown = " ".join(repr(key).split())[:_KEY_CHARS_MAX]
    raise ConfigError(
        f"{path or 'the state'} has the key {shown} of type {type(key).__name__}; {_KEY_REMEDY}"
    )


def _checked_text(text: str, path: str) -> str:
    """Return the text, or raise ConfigError if UTF-8 cannot encode it."""
    if not text.isascii() and any(map(_is_surrogate, text)):
        raise ConfigError(
            f"{path or 'the state'} contains text with lone surrogates, {text[:40]!r}; use bytes"
        )
    return text


def _is_surrogate(character: str) -> bool:
    return "\ud800" <= character <= "\udfff"


def _check_tensor(tensor: torch.Tensor, path: str) -> None:
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
        raise ConfigError(f"{path} is a {type(tensor).__name__}; {_REMEDY}")
    if tensor.layout is not torch.strided or tensor.is_nested:
        layout = "torch.nested" if tensor.is_nested else tensor.layout
        raise ConfigError(
            f"{path} is a tensor of layout {layout}; make it dense before it is registered"
        )
    if tensor.dim() > DIMENSIONS_MAX:
        raise ConfigError(f"{path} has {tensor.dim()} dimensions; the limit is {DIMENSIONS_MAX}")
    if tensor.is_quantized or dtype_name(tensor.dtype) not in DTYPES:
        raise ConfigError(
            f"{path} is a quantized tensor of dtype {dtype_name(tensor.dtype)}; "
            "register its int_repr and scales"
        )
    if tensor.device.type == "meta":
        raise ConfigError(
            f"{path} is on the meta device and has no bytes; materialize it before it is registered"
        )
    try:
        # This is a joiner's own check. An empty or expanded tensor can have sizes that it refuses.
        node = TensorNode(path, 0, dtype_name(tensor.dtype), tuple(tensor.shape), tensor.stride())
        check_node(node, region_bytes=(_UINT64_MAX,))
    except RemoteProtocolError as error:
        raise ConfigError(f"{path} is too large: {error}; register a smaller tensor") from None


def _packed_array(value: object, path: str, tensors: dict[str, torch.Tensor]) -> object:
    """Pack a numpy array or scalar. Raise ConfigError for any other value."""
    # A numpy value can exist only if numpy has been imported.
    numpy = sys.modules.get("numpy")
    if numpy is None or not (type(value) is numpy.ndarray or isinstance(value, numpy.generic)):
        raise ConfigError(f"{path} is a {type(value).__name__}; {_REMEDY}")
    array = numpy.asarray(value)
    is_complex = array.dtype.kind == "c"
    itemsize_max = 16 if is_complex else 8
    if array.dtype.kind not in NUMBER_KINDS or array.dtype.itemsize > itemsize_max:
        raise ConfigError(
            f"{path} is a numpy value of dtype {array.dtype}; only numbers, bool and complex "
            "can be sent, so register its tolist()"
        )
    little_endian = array.dtype.newbyteorder("<")
    if array.nbytes > ARRAY_BYTES_MAX:
        if isinstance(tensors, _CheckOnly):
            data = torch.empty(1, dtype=torch.uint8, device="cpu").expand(array.nbytes)
        else:
            flat = array.astype(little_endian, copy=False).flatten()
            data = torch.from_numpy(flat.view(numpy.uint8))
        # Only containers have a limit on their depth, so any `depth` will do for a tensor.
        packed_data = _packed(data, join(path, "bytes"), depth=0, tensors=tensors)
        return pack(LARGE_ARRAY, (little_endian.str, array.shape, packed_data))
    is_scalar = type(value) is not numpy.ndarray
    content = array.astype(little_endian, copy=False).tobytes()
    return pack(ARRAY, (little_endian.str, array.shape, content, is_scalar))


class _View(msgspec.Struct, frozen=True):
    """A tensor and the bytes of its storage that it covers."""

    number: int
    path: str
    tensor: torch.Tensor
    begin: int
    end: int

    def node(self, region: int, base: int) -> TensorNode:
        """Describe the tensor as a view of a region that begins at byte `base` of the storage."""
        offset = (self.begin - base) // self.tensor.element_size()
        shape = tuple(self.tensor.shape)
        strides = tuple(self.tensor.stride())
        return TensorNode(self.path, region, dtype_name(self.tensor.dtype), shape, strides, offset)


def lay_out(
    state: Mapping[str, object], chunk_bytes: int = CHUNK_BYTES
) -> tuple[Manifest, list[torch.Tensor]]:
    """Return the state's manifest, and for each region the *source* of its bytes.

    A source is usually a flat uint8 view of the region. For a tensor with gaps, such as a matrix
    column, it may be that tensor itself. `as_bytes` turns either into the bytes to send.

    A tensor is copied only if torch has noted a conjugation or negation of it as a flag. Raise
    ConfigError with the path of a value that cannot be sent, or if the state is larger than a
    joiner accepts.
    """
    tree, tensors = flatten(state)
    if excess := excess_of(tree, tensors):
        raise ConfigError(excess)
    by_storage: dict[tuple[object, ...], list[_View]] = {}
    for number, (path, tensor) in enumerate(tensors.items()):
        view = _locate(number, path, local_of(tensor))
        # An empty tensor gets a key of its own, since all storages without bytes have address 0.
        key: tuple[object, ...] = ("empty", number)
        if view.begin != view.end:
            key = (view.tensor.device, view.tensor.untyped_storage().data_ptr())
        by_storage.setdefault(key, []).append(view)
    nodes: dict[int, TensorNode] = {}
    sources: list[torch.Tensor] = []
    for views in by_storage.values():
        for overlapping in _group_by_overlap(views):
            source = _make_region(overlapping, region=len(sources), nodes_out=nodes)
            sources.append(source)
    sizes = tuple(source.numel() * source.element_size() for source in sources)
    if sum(sizes) > Limits().chunks * chunk_bytes:
        raise ConfigError(
            f"chunk_bytes={chunk_bytes} is too small for a state of {sum(sizes)} bytes"
        )
    in_order = tuple(nodes[number] for number in range(len(nodes)))
    regions = {node.region for node in in_order if origin_of(tensors[node.path]) is Origin.GPU}
    on_gpu = tuple(sorted(regions))
    return Manifest(FORMAT, VERSION, chunk_bytes, sizes, in_order, tree, on_gpu=on_gpu), sources


def in_order(
    manifest: Manifest, sources: Sequence[torch.Tensor], order: Sequence[int]
) -> tuple[Manifest, list[torch.Tensor]]:
    """Return the result of `lay_out` with its regions in `order`, which lists their numbers."""
    new_number = {region: number for number, region in enumerate(order)}
    reordered = msgspec.structs.replace(
        manifest,
        region_bytes=tuple(manifest.region_bytes[region] for region in order),
        tensors=tuple(
            msgspec.structs.replace(node, region=new_number[node.region])
            for node in manifest.tensors
        ),
        on_gpu=tuple(sorted(new_number[region] for region in manifest.on_gpu or ())),
    )
    return reordered, [sources[region] for region in order]


def as_bytes(source: torch.Tensor) -> torch.Tensor:
    """Return the elements' bytes in C order, as a flat uint8 tensor.

    It shares its memory with `source` if that is contiguous.
    """
    if not source.is_contiguous():
        source = as_integers(source).contiguous()
    return raw_view(
        source,
        int(source.storage_offset()) * source.element_size(),
        source.numel() * source.element_size(),
    )


def raw_view(tensor: torch.Tensor, begin: int, size: int) -> torch.Tensor:
    """Return a view of `size` bytes of the tensor's storage, from byte `begin` on."""
    view = torch.empty(0, dtype=torch.uint8, device=tensor.device)
    return view.set_(tensor.untyped_storage(), begin, (size,), (1,))


def view_of(region: torch.Tensor, node: TensorNode) -> torch.Tensor:
    """Return the tensor that `node` describes, as a view of its region's bytes."""
    tensor = torch.empty(0, dtype=DTYPES[node.dtype], device=region.device)
    offset = int(region.storage_offset()) // tensor.element_size() + node.offset
    return tensor.set_(region.untyped_storage(), offset, node.shape, node.strides)


def as_integers(tensor: torch.Tensor) -> torch.Tensor:
    """View the tensor as integers of the same width, since torch cannot copy dtypes like int4."""
    view = torch.empty(
        0, dtype=_INTEGERS_BY_WIDTH.get(tensor.element_size(), tensor.dtype), device=tensor.device
    )
    return view.set_(
        tensor.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride()
    )


def _locate(number: int, path: str, tensor: torch.Tensor) -> _View:
    """Find the range of bytes that the tensor covers in its storage."""
    # torch may record a conjugation or negation as a flag, and leave the bytes unchanged. Only the
    # bytes are sent, so apply such a flag now.
    tensor = tensor.resolve_conj().resolve_neg()
    begin = int(tensor.storage_offset()) * tensor.element_size()
    # This counts the storage's elements from the tensor's first to its last, gaps included.
    covered = 0
    if tensor.numel():
        covered = 1 + sum(
            (size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True)
        )
    view = _View(number, path, tensor, begin, begin + covered * tensor.element_size())
    if covered and view.end > tensor.untyped_storage().nbytes():
        raise ConfigError(f"{path} has had its storage freed; gather it before it is registered")
    return view


def _group_by_overlap(views: list[_View]) -> list[list[_View]]:
    """Group the views of one storage, so that views of different groups have no byte in common."""
    groups: list[list[_View]] = []
    end = -1
    for view in sorted(views, key=lambda view: (view.begin, view.number)):
        if view.begin < end:
            groups[-1].append(view)
        else:
            groups.append([view])
        end = max(end, view.end)
    return groups


def _make_region(views: list[_View], region: int, nodes_out: dict[int, TensorNode]) -> torch.Tensor:
    """Make one region of overlapping views, and return its source (see `lay_out`).

    `region` is the new region's number. The description of each view is added to `nodes_out`.
    """
    first = views[0]
    has_gaps = first.end - first.begin > first.tensor.numel() * first.tensor.element_size()
    if len(views) == 1 and has_gaps:
        # This view has gaps (a matrix column, say) and overlaps no other. Send only its elements.
        nodes_out[first.number] = contiguous_node(first.path, region, first.tensor)
        return first.tensor
    # The region begins at this byte of the storage. Only a region of several views is aligned.
    base = first.begin if len(views) == 1 else first.begin - first.begin % _ALIGNMENT
    for view in views:
        nodes_out[view.number] = view.node(region, base)
    # The views' storages begin at the same address, but they may differ in size if they wrap the
    # same external buffer. So use the storage of the view that ends last: it covers the region.
    last = max(views, key=lambda view: view.end)
    return raw_view(last.tensor, base, last.end - base)


def contiguous_node(path: str, region: int, tensor: torch.Tensor) -> TensorNode:
    """Describe a tensor that fills a region alone, without gaps."""
    shape = tuple(tensor.shape)
    strides = tuple(torch.empty(shape, device="meta").stride())
    return TensorNode(path, region, dtype_name(tensor.dtype), shape, strides)
