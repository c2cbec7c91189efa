"""A state that arrives at a joiner in chunks: where its bytes go, what is verified, and whether it fits."""

import itertools
import time
from collections.abc import Iterator, Mapping

import msgspec
import torch

from everstep.errors import RecoveryFailed, StateMismatch
from everstep.recovery.layout import (
    Meshes,
    as_bytes,
    is_sharded,
    join,
    lay_out,
    local_of,
    sharded_node,
)
from everstep.recovery.manifest import (
    DIGEST_BYTES,
    DTYPES,
    Chunks,
    Limits,
    Manifest,
    Sharded,
    TensorNode,
    build,
    decode,
    dtype_name,
)
from everstep.recovery.snapshot import SAMPLE_BYTES, digest_of, memory_of, sample_of
from everstep.recovery.staging import Staging

_TensorsOfRegion = tuple[TensorNode, ...]
NAMED_MAX = 3
SAME_KEYS_UNDER = frozenset({"model"})  # where a name too few or too many is a mistake
_EXTRA_STATE = "_extra_state"  # how torch ends the names of modules' extra state


class FetchReport(msgspec.Struct):
    """The progress of a fetch. Read it from any thread."""

    total_bytes: int = 0
    done_bytes: int = 0  # what was there already among them
    # on time.monotonic(): a manifest is here, it fits, and there is memory for the state
    prepared_at: float = 0.0
    digest_errors: int = 0  # chunks that arrived damaged, and were fetched again
    retries: int = 0  # connections that failed and were made again
    bytes_from: dict[str, int] = {}
    lost: dict[str, str] = {}  # donors, and why they serve no more


class Arrival:
    """Fill it: `begin` with one donor's manifest, each `chunk`, each `landed`, then take `state`. One thread at a time.

    All chunks' digests must be of the donor whose manifest it is: the states of two donors are not the same in every
    byte (random number generators are each one's own). The bytes may come from any.

    `expected` is this member's own state; None: nothing to compare with. `in_place`: the peer's comes
    to lie in this member's own tensors, wherever they lie as the peer's do, on the CPU or its GPU.
    Until all of it is there they hold neither the old state nor the new one: let nobody train with
    them, or serve them. `load_state_dict` then finds that there is nothing to copy.

    What the peer has on its GPU and this member lacks, such as the state of an optimizer that has
    not stepped yet, comes to lie on this member's GPU. All else lands in host memory: the GPU may
    have no room for a second copy of anything.
    """

    def __init__(
        self, expected: Mapping[str, object] | None = None, *, in_place: bool = False
    ) -> None:
        """Finds out how `expected` is laid out while the donors do the same."""
        self.expected = expected
        self.report = FetchReport()
        self._in_place = in_place
        self._own: dict[_TensorsOfRegion, torch.Tensor] = {}
        self._own_paths: set[str] = set()
        self._staging: Staging | None = None
        if expected is not None:
            manifest, sources = lay_out(expected)
            self._own_paths = {node.path for node in manifest.tensors}
            for tensors, source in zip(_tensors_by_region(manifest), sources, strict=True):
                if source.is_contiguous():
                    self._own[tensors] = as_bytes(source)
                if source.is_cuda and self._staging is None:
                    self._staging = Staging(source.device)
        self._manifest: Manifest | None = None
        self.chunks = Chunks((), 1)
        self._regions: list[torch.Tensor] = []  # where the payload goes
        # The same regions as memory, unless one of them lies on the GPU.
        self._memory: list[memoryview] | None = []
        # Otherwise the chunks that are being written have buffers on the host,
        self._buffers: dict[int, list[torch.Tensor]] = {}
        # and these chunks have had their bytes put into the regions.
        self._placed: set[int] = set()
        # what this member has in that place of its own state
        self._mine: list[torch.Tensor | None] = []
        self._missing: set[int] = set()
        self._uncounted: set[int] = set()  # of chunks that have never been right

    @property
    def chunk_count(self) -> int:
        return self.chunks.count

    def begin(self, manifest: bytes | bytearray | Manifest) -> None:
        """Allocate memory. Raises RemoteProtocolError for an invalid manifest, StateMismatch if it does not fit."""
        said = manifest if isinstance(manifest, Manifest) else decode(manifest, Limits())
        if self.expected is not None:
            check_fit(build(said), self.expected, SAME_KEYS_UNDER)
        try:
            self._place(said)
        except (RuntimeError, MemoryError) as error:  # torch's allocator raises RuntimeError
            raise RecoveryFailed(
                f"no memory for a state of {said.total_bytes} bytes: {error}"
            ) from error
        self.chunks = Chunks(said.region_bytes, said.chunk_bytes)
        self.report.total_bytes, self.report.prepared_at = said.total_bytes, time.monotonic()
        self._uncounted = set(range(self.chunk_count))
        self.adopt(said)

    def adopt(self, manifest: Manifest) -> None:
        """Another donor now defines the state. It has the same layout, and every chunk must be verified again."""
        self._manifest = manifest
        self._missing = set(range(self.chunk_count))

    def chunk(self, index: int) -> list[memoryview]:
        """The writable pieces of memory for a chunk's bytes, in order.

        They are the chunk's until it is `filled`, has `landed` or is `verified`.
        """
        if self._memory is not None:
            pieces = self.chunks.pieces(index)
            return [self._memory[region][low:high] for region, low, high in pieces]
        assert self._staging is not None
        if index not in self._buffers:
            make = self._staging.download if index in self._placed else self._staging.buffers_for
            self._buffers[index] = make(self._parts(index))
        return [memory_of(buffer) for buffer in self._buffers[index]]

    def filled(self, index: int) -> None:
        """Say that a chunk's bytes are written, where it will be verified only later.

        That is optional. It lets the bytes go on to the GPU, and frees their pinned memory.
        """
        buffers = self._buffers.pop(index, None)
        if buffers is not None and self._staging is not None:
            self._staging.upload(self._parts(index), buffers)
            self._placed.add(index)

    def may_have(self, index: int) -> bool:
        """Whether this member's own state seems to have the same bytes there: a sample of them is equal."""
        assert self._manifest is not None
        sample = self._manifest.samples[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
        own = self._own_parts(index, SAMPLE_BYTES) if sample else None
        return own is not None and sample_of(self._readable(own)) == sample

    def own_digest(self, index: int) -> bytes:
        """Copy this member's own bytes into a chunk that it `may_have`. They stay if the donor has the same digest."""
        parts, own = self._parts(index), self._own_parts(index, self.chunks.size(index))
        self._buffers.pop(index, None)
        for part, mine in zip(parts, own or parts, strict=True):
            if part.data_ptr() != mine.data_ptr():
                part.copy_(mine)
        self._placed.add(index)
        return digest_of(self._readable(parts))

    def landed(self, index: int, digest: bytes) -> bool:
        """Whether the chunk has the donor's digest (`Snapshot.digest`).

        If not, it is counted as damaged: fetch it again.
        """
        if digest_of(self.chunk(index)) != digest:
            self.report.digest_errors += 1
            return False
        self.verified(index)
        return True

    def verified(self, index: int) -> None:
        """The caller has compared the digests itself."""
        self.filled(index)
        self._missing.discard(index)
        if index in self._uncounted:
            self._uncounted.remove(index)
            self.report.done_bytes += self.chunks.size(index)

    def state(self) -> dict[str, object]:
        """The complete state. Raises RecoveryFailed if a chunk is missing."""
        if self._manifest is None or self._missing:
            raise RecoveryFailed(
                f"{len(self._missing)} of {self.chunk_count} chunks have not landed"
            )
        return build(self._manifest, self._tensor, Meshes(self.expected).build)

    def discard(self) -> None:
        """Release the memory; nothing may write there any more. A state that was taken keeps its own."""
        self._manifest = None
        self._regions, self._memory, self._mine, self._own = [], [], [], {}
        self._buffers = {}

    def _place(self, manifest: Manifest) -> None:
        on_gpu = frozenset(manifest.on_gpu)
        for number, tensors in enumerate(_tensors_by_region(manifest)):
            size, own = manifest.region_bytes[number], self._own.get(tensors)
            mine = own if own is not None and own.numel() == size > 0 else None
            self._mine.append(mine)
            region = None
            if mine is not None and self._may_overwrite(mine, tensors):
                region = mine
            elif self._staging is not None and number in on_gpu and self._are_new(tensors):
                region = self._staging.allocate(size)
            if region is None:
                region = torch.empty(size, dtype=torch.uint8, device="cpu")
            self._regions.append(region)
        is_staged = any(region.is_cuda for region in self._regions)
        self._memory = None if is_staged else [memory_of(region) for region in self._regions]

    def _may_overwrite(self, mine: torch.Tensor, tensors: _TensorsOfRegion) -> bool:
        is_on_gpu = self._staging is not None and mine.device == self._staging.device
        # A view must start at a whole element of its storage.
        itemsize = max((DTYPES[node.dtype].itemsize for node in tensors), default=1)
        is_aligned = int(mine.storage_offset()) % itemsize == 0
        return self._in_place and (is_on_gpu or mine.device.type == "cpu") and is_aligned

    def _are_new(self, tensors: _TensorsOfRegion) -> bool:
        return not any(node.path in self._own_paths for node in tensors)

    def _parts(self, index: int) -> list[torch.Tensor]:
        return [self._regions[region][low:high] for region, low, high in self.chunks.pieces(index)]

    def _own_parts(self, index: int, most: int) -> list[torch.Tensor] | None:
        """Return the first `most` bytes that this member's own state has in the place of a chunk.

        Returns None if it has nothing with the peer's layout in some part of the chunk.
        """
        parts = []
        for region, low, high in self.chunks.pieces(index):
            mine = self._mine[region]
            if mine is None:
                return None
            if most > 0:
                parts.append(mine[low : min(high, low + most)])
                most -= high - low
        return parts

    def _readable(self, parts: list[torch.Tensor]) -> list[memoryview]:
        if self._staging is not None and any(part.is_cuda for part in parts):
            parts = self._staging.download(parts)
        return [memory_of(part.cpu()) for part in parts]

    def _tensor(self, node: TensorNode) -> torch.Tensor:
        region = self._regions[node.region]
        tensor = torch.empty(0, dtype=DTYPES[node.dtype], device=region.device)
        offset = int(region.storage_offset()) // tensor.element_size() + node.offset
        return tensor.set_(region.untyped_storage(), offset, node.shape, node.strides)


def _tensors_by_region(manifest: Manifest) -> list[_TensorsOfRegion]:
    """The tensors in each region. Equal for two manifests if their tensors have the same layout."""
    found: list[list[TensorNode]] = [[] for _ in manifest.region_bytes]
    for node in manifest.tensors:
        found[node.region].append(msgspec.structs.replace(node, region=0))
    return [tuple(nodes) for nodes in found]


def check_fit(
    theirs: Mapping[str, object], own: Mapping[str, object], same_keys_under: frozenset[str]
) -> None:
    """`theirs` is a tree with TensorNodes as leaves. Raises StateMismatch naming what differs.

    Wherever this member has a tensor, the peer's must have its shape and dtype. What is at the top here must be there,
    too, and the names below those in `same_keys_under` (the model) must be the same. Elsewhere either may have more:
    the optimizer of a member that has not stepped yet is empty, and its script may be about to make another one. What
    a module keeps as extra state is its own affair.
    """
    found = [*itertools.islice(_top_differences(theirs, own, same_keys_under), NAMED_MAX + 1)]
    found[NAMED_MAX:] = ["and others"] * (len(found) > NAMED_MAX)
    if found:
        raise StateMismatch("the peer's state does not fit this member's: " + "; ".join(found))


def _top_differences(
    theirs: Mapping[str, object], own: Mapping[str, object], same_keys_under: frozenset[str]
) -> Iterator[str]:
    for name, value in own.items():
        if name in theirs:
            yield from _differences(theirs[name], value, name, name in same_keys_under)
        else:
            yield f"{name} is missing there"


def _differences(theirs: object, own: object, path: str, is_exact: bool) -> Iterator[str]:
    if isinstance(own, torch.Tensor):
        mine, there = _described(own), _named(theirs)
        if there != mine:
            yield f"{path} is a {mine} here and a {there} there"
    elif isinstance(own, Mapping) and isinstance(theirs, Mapping):
        if is_exact:
            yield from (f"{join(path, key)} is missing there" for key in own if key not in theirs)
            yield from (f"{join(path, key)} is unknown here" for key in theirs if key not in own)
        for key, value in own.items():
            if key in theirs and not str(key).endswith(_EXTRA_STATE):
                yield from _differences(theirs[key], value, join(path, key), is_exact)
    elif isinstance(own, list | tuple) and isinstance(theirs, list | tuple):
        if is_exact and len(own) != len(theirs):
            yield f"{path} has {len(own)} elements here and {len(theirs)} there"
        for index, (their, mine_) in enumerate(zip(theirs, own, strict=False)):
            yield from _differences(their, mine_, join(path, index), is_exact)
    elif isinstance(own, Mapping) or (
        is_exact and isinstance(theirs, TensorNode | Sharded | Mapping)
    ):
        yield f"{path} is a {type(own).__name__} here and a {_named(theirs)} there"


def _described(own: torch.Tensor) -> str:
    if is_sharded(own):
        return str(Sharded(sharded_node(own), _described(local_of(own))))
    return f"{dtype_name(own.dtype)} tensor of shape {tuple(own.shape)}"


def _named(theirs: object) -> str:
    return str(theirs) if isinstance(theirs, TensorNode | Sharded) else type(theirs).__name__
