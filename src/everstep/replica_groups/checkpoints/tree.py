"""Splits a state into named tensors and a tree of everything else, and rebuilds it from them.

Tensors are stored under their usual names, such as `model.weight`, so any tool that reads torch's
format finds them. One more entry, `everstep.tree`, keeps what that format loses: integer keys,
empty dicts, tuples. It is encoded as a Manifest (state/manifest.py).

Each rank of a group has a tree of its own: rank 1 has `everstep.tree.1`, and so on. If a job
resumes with more ranks than it was saved with, the additional ranks read rank 0's tree.

A tensor that is not sharded is stored under its name, with rank 0's values. If rank 1 has other
values, they are stored under `rank1.NAME`, and likewise for the other ranks. A tensor that is equal
on several ranks is stored once, in the file of any of them (slices.py). So rank 2's tree may refer
to `rank1.NAME`.
"""

import dataclasses
import logging
import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import torch
import xxhash

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import dcp_format
from everstep.replica_groups.checkpoints.files import Intent, Shard, newer_version
from everstep.replica_groups.checkpoints.finite import is_finite, moments_among, weights_among
from everstep.replica_groups.checkpoints.host_copies import HostValues, copy_later, copy_now
from everstep.replica_groups.checkpoints.slices import Division, Exchange, divide
from everstep.replica_groups.engine.state.kept_file import Box
from everstep.replica_groups.engine.state.registry import Registry
from everstep.state import manifest as manifests
from everstep.state.fit import SAME_KEYS_UNDER, misfits
from everstep.state.layout import as_bytes, excess_of, flatten
from everstep.state.manifest import (
    DTYPES,
    SCALARS,
    Manifest,
    Sharded,
    ShardedNode,
    TensorNode,
    build,
    dtype_name,
)
from everstep.state.origins import Origin, origin_of
from everstep.state.sharded import Meshes, is_sharded, local_of
from everstep.state.snapshot import memory_of
from everstep.storage.file_system import SaveAbandoned

# The version of the trees on disk. Raise it only together with code that reads the older versions.
# It is independent of the version of the manifests that groups send each other.
VERSION = 2

log = logging.getLogger("everstep")


def tree_name(rank: int) -> str:
    return f"everstep.tree.{rank}" if rank else "everstep.tree"


# ---- from a state


@dataclasses.dataclass(frozen=True)
class _LocalTensor:
    """Describes this rank's part of a tensor."""

    # `shard` is as it is stored, which may be with another dtype than this.
    dtype: str
    shard: Shard
    strides: tuple[int, ...]
    is_sharded: bool
    is_on_gpu: bool


class StateCopy:
    """What one rank puts into a checkpoint. It is made on the training thread, and read on another.

    Normally all tensors are copied at once. With `is_last` the state will not change any more, so
    each is copied only when it is written. Raises ConfigError for a value that cannot be saved.

    With an `exchange`, the group's ranks compare their tensors' checksums, and choose one writer
    for each tensor that several hold. `division` has those checksums and writers, by path. This
    rank copies only its *slice*: the tensors that no other rank writes.
    """

    def __init__(
        self,
        state: Mapping[str, object],
        registry: Registry,
        rank: int,
        *,
        is_last: bool,
        exchange: Exchange | None,
    ) -> None:
        self._rank = rank
        self._tree, tensors = flatten(state)
        self._tensors = {path: _described(tensor) for path, tensor in tensors.items()}
        self.division = Division() if exchange is None else divide(state, tensors, exchange)
        own = {
            path: local_of(dcp_format.storable(tensor))
            for path, tensor in tensors.items()
            if _is_written_here(tensor) and self.division.writers.get(path, rank) == rank
        }
        # If a rank came late to the exchange (`is_uneven`), this slice may be larger than usual,
        # and must not stay pinned for good.
        self._values: dict[str, HostValues] = (
            copy_later(own) if is_last else copy_now(own, may_pin=not self.division.is_uneven)
        )
        self._weights = weights_among(tensors, registry)
        self._checked = self._weights | moments_among(tensors, registry)
        # The paths of those that `contents` has yielded, and that are not finite.
        self.nonfinite: set[str] = set()
        # A tensor's *path* is its place in the state, such as "model.weight". It is stored under
        # that name, unless `compare_with_rank_0` gives it another.
        self._names = {path: path for path in tensors}
        self.size = len(self._tree) + sum(local_of(tensor).nbytes for tensor in tensors.values())
        # The weights are worth saving even so, and the limits for peers do not apply to files.
        if excess := excess_of(self._tree, tensors):
            log.error("no group can copy this state, although it is saved: %s", excess)
        # These are the keys that lead to each value, as in ("model", "weight"). `contents` fills
        # the dict on rank 0, only for other tools that read torch's format.
        self.key_paths: dict[str, dcp_format.KeyPath] = {}

    def note_shards(self, tree: bytes, boxes: Mapping[str, Box]) -> None:
        """Note that these tensors stand for the parts of sharded ones, which `tree` describes."""
        self._tree = tree
        for path, box in boxes.items():
            local = self._tensors[path]
            shard = msgspec.structs.replace(local.shard, shape=box.shape, offsets=box.offsets)
            self._tensors[path] = dataclasses.replace(local, shard=shard, is_sharded=True)
            if math.prod(box.shape) and not math.prod(shard.sizes):
                del self._values[path]

    def digests(self) -> Iterator[tuple[str, str]]:
        """Yield a digest of each tensor that is not sharded and has no checksum, with its path."""
        for path, local in self._tensors.items():
            read = self._values.get(path)
            if read is not None and not local.is_sharded and path not in self.division.checksums:
                digest = xxhash.xxh3_128(repr(local.shard).encode())
                values = read()
                if values.numel():
                    digest.update(memory_of(as_bytes(values)))
                yield path, digest.hexdigest()

    def compare_with_rank_0(self, intent: Intent, digests: Mapping[str, str]) -> None:
        """Rename the tensors that differ from rank 0's, and drop those that another rank writes.

        `intent` is the file in which rank 0 announces the save, with its own `digests()` (as
        `tensors`) and its `division`.
        """
        own = {**digests, **self.division.checksums}
        of_rank_0 = {**intent.tensors, **intent.checksums}
        for path, value in own.items():
            if of_rank_0.get(path) == value:
                writer = intent.writers.get(path, 0)
            else:
                # The writer has this rank's values, so it chooses the same name.
                writer = self.division.writers.get(path, self._rank)
                self._names[path] = f"rank{writer}.{path}"
            if writer != self._rank:
                self._values.pop(path, None)

    def contents(self) -> Iterator[tuple[str, Shard | None, torch.Tensor | bytes]]:
        """Yield what this rank writes: each value with its name."""
        manifest = self._manifest()
        yield tree_name(self._rank), None, dcp_format.serialized(manifests.encode(manifest))
        if self._rank == 0:
            for name, value in self._export_plain_values(manifest).items():
                yield name, None, dcp_format.serialized_leaf(value)
        for path, local in self._tensors.items():
            if (read := self._values.get(path)) is not None:
                values = read()
                may_overflow = path not in self._weights
                if path in self._checked and not is_finite(values, may_overflow=may_overflow):
                    self.nonfinite.add(path)
                yield self._names[path], local.shard, values

    def release(self) -> None:
        """Free the tensors, from any thread. A file that is being written may then lack some."""
        self._values.clear()

    def _export_plain_values(self, manifest: Manifest) -> dict[str, object]:
        """Return the values that are not tensors, by name, and fill `key_paths`.

        Everstep takes these values from the tree, but torch's tools need each under its own name.
        The state is rebuilt from the tree, so that the training need not wait for this work.
        """

        # A leaf may have tensors within it, as a deque or a large numpy array does. Only those need
        # their values here, so the state is first built with a stand-in for each tensor.
        stand_ins = {node.path: _stand_in(node) for node in manifest.tensors}

        def find_leaves() -> list[tuple[dcp_format.KeyPath, object]]:
            state = build(manifest, lambda node: stand_ins[node.path], lambda _, local: local)
            return dcp_format.leaves(state)

        leaves = find_leaves()
        leaf_ids = {id(value) for _, value in leaves}
        if contained := [path for path, it in stand_ins.items() if id(it) not in leaf_ids]:
            stand_ins.update({path: self._held_values(path) for path in contained})
            leaves = find_leaves()
        plain_values: dict[str, object] = {}
        self.key_paths = {}
        for keys, value in leaves:
            name = dcp_format.name_of(keys)
            is_plain = not isinstance(value, torch.Tensor)
            # Skip a name that is taken already: by an earlier value, by the tree, or by a tensor.
            is_taken = name in self.key_paths or name == tree_name(0)
            if is_taken or (is_plain and name in self._tensors):
                continue
            self.key_paths[name] = keys
            if is_plain:
                plain_values[name] = value
        return plain_values

    def _held_values(self, path: str) -> torch.Tensor:
        read = self._values.get(path)
        if read is None and not self._tensors[path].is_sharded:
            raise SaveAbandoned
        # A shard that this rank does not write has no values here.
        return torch.empty(0, device="cpu") if read is None else read()

    def _manifest(self) -> Manifest:
        """Return this rank's tree as a Manifest.

        A Manifest places tensors in numbered regions of bytes. Here each tensor has its own.
        """
        nodes = tuple(
            TensorNode(
                self._names[path],
                region,
                local.dtype,
                local.shard.sizes,
                local.strides,
            )
            for region, (path, local) in enumerate(self._tensors.items())
        )
        region_bytes = tuple(math.prod(node.shape) * DTYPES[node.dtype].itemsize for node in nodes)
        on_gpu = tuple(region for region, it in enumerate(self._tensors.values()) if it.is_on_gpu)
        return Manifest(
            manifests.FORMAT,
            VERSION,
            manifests.CHUNK_BYTES_MAX,
            region_bytes,
            nodes,
            self._tree,
            on_gpu=on_gpu,
        )


def _stand_in(node: TensorNode) -> torch.Tensor:
    """Return a tensor without values. The bytes of a numpy array must have their true size."""
    may_be_array = node.dtype == "uint8" and len(node.shape) == 1
    return torch.empty(node.shape if may_be_array else (0,), dtype=torch.uint8, device="cpu")


def _described(tensor: torch.Tensor) -> _LocalTensor:
    stored = dcp_format.storable(tensor)
    # Record the strides that a copy would have, since a view's own strides may leave gaps. The
    # copy is made on the meta device, where it takes no memory.
    strides = tuple(torch.empty_like(local_of(stored), device="meta").stride())
    shard = dcp_format.shard_of(stored)
    is_on_gpu = origin_of(tensor) is Origin.GPU
    return _LocalTensor(dtype_name(tensor.dtype), shard, strides, is_sharded(tensor), is_on_gpu)


def _is_written_here(tensor: Any) -> bool:
    """Return whether this rank writes its shard of the tensor.

    If several ranks hold the same shard, the first of them writes it. An empty shard is written
    only if the whole tensor is empty. The result is True for a tensor that is not sharded.
    """
    if not is_sharded(tensor):
        return True
    position = tensor.device_mesh.get_coordinate()
    if position is None or (tensor.numel() > 0 and local_of(tensor).numel() == 0):
        return False
    placed = zip(tensor.placements, position, strict=True)
    return not any(placement.is_replicate() and coordinate > 0 for placement, coordinate in placed)


# ---- back to a state


def decode(data: bytes, url: str) -> Manifest:
    """Read a tree. Raises ConfigError for another version. Damaged bytes may raise any error."""
    fields = msgspec.msgpack.decode(data)
    version = fields["version"]
    if version > VERSION:
        raise newer_version(
            url, f"its tree has version {version}, but this release reads {VERSION}"
        )
    if version < VERSION:
        raise ConfigError(
            f"{url} has a tree of version {version}, which no release of Everstep has written. "
            "Resume with the version that saved it, or use another directory for checkpoints"
        )
    # `manifests.decode` accepts only `manifests.VERSION`, which is not related to a tree's version.
    # The tree's version has been checked above, so it is replaced before decoding.
    # A tree without `on_gpu` is from a job on CPUs, or from release 0.6 or earlier.
    current = manifests.encode({"on_gpu": None} | fields | {"version": manifests.VERSION})
    # The limit on a manifest's size guards against a peer. A checkpoint opens whatever its size.
    return manifests.decode(current, manifests.Limits(manifest_bytes=len(current)))


def check_same_script(manifest: Manifest, script_state: Mapping[str, object], url: str) -> None:
    """Raise ConfigError if the saved state has other names, shapes or dtypes than the script's."""
    # Compare the shapes of whole tensors, since the job may resume with another number of ranks.
    saved = build(manifest, make_sharded=_unsharded_node)
    if detail := misfits(
        saved, _unsharded(script_state), SAME_KEYS_UNDER, peer_label="in the checkpoint"
    ):
        raise ConfigError(
            f"{url} was saved by another script, or before this one was changed: {detail}. Start "
            "the script as it was then, or use another directory for checkpoints"
        )


def _unsharded_node(node: ShardedNode, local: object) -> object:
    assert isinstance(local, TensorNode)
    return TensorNode(local.path, local.region, local.dtype, node.shape, node.strides)


def _unsharded(value: object) -> Any:
    """Return the state with a full-size meta tensor in place of each sharded tensor."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, torch.Tensor) and is_sharded(value):
        return torch.empty(value.shape, dtype=value.dtype, device="meta")
    if isinstance(value, Mapping):
        return {key: _unsharded(item) for key, item in value.items()}
    return [_unsharded(item) for item in value] if isinstance(value, list | tuple) else value


def empty_state(
    manifest: Manifest, script_state: Mapping[str, object]
) -> tuple[dict[str, object], dict[str, Any]]:
    """Return the saved state with unfilled tensors, and a dict of those tensors by name."""
    tensors: dict[str, Any] = {}
    meshes = Meshes(script_state)
    counterparts = dict(_counterparts(build(manifest), script_state))

    def make_tensor(node: TensorNode) -> object:
        tensors[node.path] = torch.empty_strided(
            node.shape, node.strides, dtype=DTYPES[node.dtype], device="cpu"
        )
        return tensors[node.path]

    def make_sharded(node: ShardedNode, local: object) -> object:
        # `make_tensor` has just made the plain tensor `local`, and stored it as `tensors[name]`.
        # The sharded tensor takes its place in `tensors`.
        name = manifest.tensors[node.part].path
        # Shard the tensor as the script shards its counterpart now, which may differ from how it
        # was saved. A tensor without a counterpart is sharded as it was saved.
        counterpart = counterparts.get((node.spread, node.shape))
        if counterpart is None:
            tensors[name] = meshes.build(node, local)
        else:
            tensors[name] = torch.empty_like(counterpart, dtype=tensors[name].dtype)
        return tensors[name]

    return build(manifest, make_tensor, make_sharded), tensors


def _counterparts(
    saved: object, script_state: object
) -> Iterator[tuple[tuple[str, tuple[int, ...]], torch.Tensor]]:
    """Pair each saved sharded tensor with the script's tensor at the same place in the state.

    This yields ((spread, shape), the script's tensor). The *spread* says how the saved tensor was
    sharded.

    A saved momentum has no tensor at its place, since the script has no optimizer state yet. But it
    has the same (spread, shape) as its parameter, so that key finds the parameter instead.
    """
    if type(saved) in SCALARS:
        return
    if isinstance(saved, Sharded) and isinstance(script_state, torch.Tensor):
        yield (saved.node.spread, saved.node.shape), script_state
    elif isinstance(saved, Mapping) and isinstance(script_state, Mapping):
        for key in script_state.keys() & saved.keys():
            yield from _counterparts(saved[key], script_state[key])
    elif isinstance(saved, list | tuple | deque) and isinstance(script_state, list | tuple | deque):
        for saved_item, script_item in zip(saved, script_state, strict=False):
            yield from _counterparts(saved_item, script_item)
