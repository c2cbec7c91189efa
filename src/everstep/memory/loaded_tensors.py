"""Keeps a resume from copying into a tensor that still has what an earlier load has put there.

A resume loads up to three times, to undo what the script does on its way to the checkpoint's
position. The script seldom changes its large tensors there, and a checksum on a GPU costs far less
than a copy from the host. The checksum covers every byte, so no change goes unnoticed.

A *region* is the bytes of one tensor, or of several that share memory. Its *key* is a hash of their
names and layouts (state_files.py).
"""

from collections.abc import Hashable, Mapping
from typing import NamedTuple

import torch

from everstep.memory.nodes.buffers import checksum
from everstep.state.checksums import tensor_checksums
from everstep.state.layout import as_bytes
from everstep.state.snapshot import memory_of

# Smaller tensors are always copied, which is faster than their checksum.
COMPARED_BYTES_MIN = 16 << 10

# This has checksums of regions, by their keys and sizes.
RegionChecksums = Mapping[tuple[int, int], int]


def region_checksums(regions: Mapping[int, torch.Tensor], known: RegionChecksums) -> dict[int, int]:
    """Return a checksum for each key. Those that are not `known` are computed on their devices."""
    checksums = {}
    on_gpus = {}
    for key, region in regions.items():
        if region.is_contiguous() and (key, region.nbytes) in known:
            checksums[key] = known[key, region.nbytes]
        elif region.is_cpu:
            checksums[key] = checksum(memory_of(as_bytes(region)))
        else:
            on_gpus[str(key)] = region
    for name, digest in tensor_checksums(on_gpus).items():
        checksums[int(name)] = int.from_bytes(digest, "little")
    return checksums


class Target(NamedTuple):
    """A tensor into which a load copies. It has a key if it is a region."""

    tensor: torch.Tensor
    key: int | None = None


class LoadedTensors:
    """Remembers what the loads of one checkpoint have copied.

    The methods take targets by their *sources*, each of which names some bytes of the checkpoint.
    They wait for a GPU at most once.
    """

    def __init__(self) -> None:
        # Otherwise a checksum of what is copied would be of no use.
        self.is_another_load_coming = False
        # These are the checksums of the regions as they were saved.
        self.of_saved: dict[tuple[int, int], int] = {}
        # These are the checksums of the script's regions, as long as none of its code has run since.
        self.of_current: RegionChecksums = {}
        self._by_source: dict[Hashable, int] = {}

    def unchanged[S](self, targets: Mapping[S, Target]) -> set[S]:
        """Return the sources whose targets still have the bytes that an earlier load has copied."""
        earlier = {source: it for source, it in targets.items() if source in self._by_source}
        checksums = _checksums_of(earlier, self.of_current)
        return {source for source, it in checksums.items() if it == self._by_source[source]}

    def note_copies[S](self, targets: Mapping[S, Target]) -> None:
        """Call this right after the copies, before a `load_state_dict()` can change the targets."""
        wanted = {
            source: it
            for source, it in targets.items()
            if self.is_another_load_coming and it.tensor.nbytes >= COMPARED_BYTES_MIN
            if source not in self._by_source
        }
        for source, checksum_ in _checksums_of(wanted, {}).items():
            self._by_source[source] = checksum_
            if (key := wanted[source].key) is not None:
                self.of_saved[key, wanted[source].tensor.nbytes] = checksum_


def _checksums_of[S](targets: Mapping[S, Target], known: RegionChecksums) -> dict[S, int]:
    keys = {source: hash(source) if it.key is None else it.key for source, it in targets.items()}
    regions = {keys[source]: as_bytes(it.tensor) for source, it in targets.items()}
    checksums = region_checksums(regions, known)
    return {source: checksums[key] for source, key in keys.items()}
