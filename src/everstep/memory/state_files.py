"""Copies a rank's state into the files of a checkpoint, and reads it back.

The state is laid out in *regions*, each the bytes of one tensor or of several that share memory
(recovery/layout.py). A rank's own file has its own regions, a _Description, and that description's
length. The file of a slice has only regions.
"""

import collections
import struct
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch
import xxhash

from everstep.memory.buffers import Buffer, checksum
from everstep.recovery.checksums import tensor_checksums
from everstep.recovery.layout import as_bytes, lay_out, view_of
from everstep.recovery.manifest import Limits, Manifest, build, decode, encode
from everstep.recovery.sharded import Meshes
from everstep.recovery.snapshot import memory_of

# Each rank keeps smaller regions for itself. Counters and statistics are often equal by chance.
SHARED_BYTES_MIN = 16 << 10
_LENGTH = struct.Struct("<Q")


class _Description(msgspec.Struct, frozen=True):
    manifest: bytes
    # These have an entry for each region.
    devices: list[str]
    is_shared: list[bool]
    position: bytes


class _Place(NamedTuple):
    # File 0 is the rank's own, and file 1 + i has slice i.
    file: int
    span: slice


class Sizes(NamedTuple):
    """The sizes of a rank's state in bytes. A region has the same key on all ranks."""

    by_key: dict[int, int]
    description: int

    def shared(self, shared: Container[int]) -> int:
        return sum(size for key, size in self.by_key.items() if key in shared)

    def own(self, shared: Container[int]) -> int:
        return sum(self.by_key.values()) - self.shared(shared) + self.description

    def of_slice(self, shared: Container[int], index: int, slices: int) -> int:
        places = _places(self.by_key, shared, slices).values()
        return max((place.span.stop for place in places if place.file == 1 + index), default=0)


class LiveState:
    """A view of a rank's tensors. It is valid until the training continues."""

    def __init__(self, state: Mapping[str, object], position: bytes, shared: set[int]) -> None:
        """`shared` has the keys of the regions that were equal on all ranks at the last save."""
        manifest, sources = lay_out(state)
        keys = _keys_of(manifest)
        self._sources = dict(zip(keys, sources, strict=True))
        self.shared = shared.intersection(keys)
        self.gpus = {source.device for source in sources if source.is_cuda}
        devices = [str(source.device) for source in sources]
        is_shared = [key in shared for key in keys]
        description = encode(_Description(encode(manifest), devices, is_shared, position))
        self._trailer = description + _LENGTH.pack(len(description))
        self.sizes = Sizes(dict(zip(keys, manifest.region_bytes, strict=True)), len(self._trailer))

    def large_keys(self) -> set[int]:
        return {key for key, size in self.sizes.by_key.items() if size >= SHARED_BYTES_MIN}

    def copy(self, own: Buffer, slice_: Buffer, index: int, slices: int) -> dict[int, memoryview]:
        """Copy the own regions, and slice `index`. Return the copies of regions on the CPU."""
        own.resize(self.sizes.own(self.shared))
        slice_.resize(self.sizes.of_slice(self.shared, index, slices))
        files = {0: own.data, 1 + index: slice_.data}
        copies = {}
        for key, place in _places(self.sizes.by_key, self.shared, slices).items():
            if place.file in files and (target := files[place.file][place.span]):
                source = as_bytes(self._sources[key])
                if source.is_cpu:
                    target[:] = memory_of(source)
                    copies[key] = target
                else:
                    torch.frombuffer(target, dtype=torch.uint8).copy_(source)
        own.data[-len(self._trailer) :] = self._trailer
        return copies

    def checksums(self, keys: Iterable[int]) -> dict[int, int]:
        """Return checksums of these regions, which are computed on their devices."""
        checksums = {}
        on_gpus = {}
        for key in keys:
            source = self._sources[key]
            if source.is_cpu:
                checksums[key] = checksum(memory_of(as_bytes(source)))
            else:
                on_gpus[str(key)] = source
        for name, digest in tensor_checksums(on_gpus).items():
            checksums[int(name)] = int.from_bytes(digest, "little")
        return checksums


def read_position(own: memoryview) -> bytes:
    return _description_in(own).position


def read_state(
    files: Sequence[memoryview], current: Mapping[str, object], dicts: Iterable[str]
) -> dict[str, Any]:
    """Return the state in a rank's own file and in the slices, with each tensor on its device.

    A tensor that the `current` state has too is overwritten in place, since a GPU may have no room
    for a second copy. The exception is a view in one of the script's `dicts`, such as a batch that
    is a slice of the dataset. The result shares no memory with the files.
    """
    description = _description_in(files[0])
    manifest = decode(description.manifest, Limits())
    keys = _keys_of(manifest)
    shared = {key for key, is_shared in zip(keys, description.is_shared, strict=True) if is_shared}
    sizes = dict(zip(keys, manifest.region_bytes, strict=True))
    places = _places(sizes, shared, slices=len(files) - 1)
    existing = _regions_of(current)
    devices = _devices_here(description.devices, [existing.get(key) for key in keys])
    for key, view in _regions_of({name: current[name] for name in dicts}).items():
        if view.nbytes < view.untyped_storage().nbytes():
            existing.pop(key, None)

    regions = []
    for key, device in zip(keys, devices, strict=True):
        region = existing.get(key)
        if region is None or region.device != device or not region.is_contiguous():
            region = torch.empty(sizes[key], dtype=torch.uint8, device=device)
        if saved := files[places[key].file][places[key].span]:
            region.copy_(torch.frombuffer(saved, dtype=torch.uint8))
        regions.append(region)

    return build(manifest, lambda node: view_of(regions[node.region], node), Meshes(current).build)


def _devices_here(
    names: Sequence[str], existing: Sequence[torch.Tensor | None]
) -> list[torch.device]:
    """Return this process's device for each region. A restarted rank may have another GPU.

    The regions that exist here show which GPU has replaced which. Without any, it is the current one.
    """
    saved = [torch.device(name) for name in names]
    replacements = {
        device: region.device
        for device, region in zip(saved, existing, strict=True)
        if device.type == "cuda" and region is not None and region.is_cuda
    }
    if not replacements:
        replacements = {it: torch.device("cuda") for it in saved if it.type == "cuda"}
    return [replacements.get(device, device) for device in saved]


def _regions_of(state: Mapping[str, object]) -> dict[int, torch.Tensor]:
    manifest, sources = lay_out(state)
    return dict(zip(_keys_of(manifest), sources, strict=True))


def _description_in(own: memoryview) -> _Description:
    end = len(own) - _LENGTH.size
    (length,) = _LENGTH.unpack(own[end:])
    return msgspec.msgpack.decode(own[end - length : end], type=_Description)


def _keys_of(manifest: Manifest) -> list[int]:
    """Return a key for each region: a hash of the names, types and layouts of its tensors."""
    tensors = collections.defaultdict(list)
    for node in manifest.tensors:
        tensors[node.region].append((node.path, node.dtype, node.shape, node.strides, node.offset))
    return [xxhash.xxh3_64_intdigest(encode(tensors[region])) for region in range(len(tensors))]


def _places(sizes: Mapping[int, int], shared: Container[int], slices: int) -> dict[int, _Place]:
    """Assign each region a place. All ranks divide the shared ones alike, and about evenly."""
    ends = [0] * (1 + slices)
    places = {}
    for key in sorted(sizes, key=lambda key: (-sizes[key], key)):
        file = min(range(1, 1 + slices), key=ends.__getitem__) if key in shared else 0
        places[key] = _Place(file, slice(ends[file], ends[file] + sizes[key]))
        ends[file] += sizes[key]
    return places
