"""Keeps a resume from copying into a tensor that still has what an earlier load has put there.

A resume loads up to three times, to undo what the script does on its way to the checkpoint's
position. The script seldom changes its large tensors there, and a checksum on a GPU costs far less
than a copy from the host. The checksum covers every byte, so no change goes unnoticed.

A *region* is the bytes of one tensor, or of several that share memory. Its *key* is a hash of their
names and layouts (state_files.py).
"""

from collections.abc import Hashable, Mapping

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


class LoadedTensors:
    """Remembers what the loads of one checkpoint have copied.

    A *source* names some bytes of the checkpoint. A target that is no region has no key.
    """

    def __init__(self) -> None:
        # Otherwise a checksum of what is copied would be of no use.
        self.is_another_load_coming = False
        # These are the checksums of the regions as they were saved.
        self.of_saved: dict[tuple[int, int], int] = {}
        # These are the checksums of the script's regions, as long as none of its code has run since.
        self.of_current: RegionChecksums = {}
        self._by_source: dict[Hashable, int] = {}

    def has(self, source: Hashable, target: torch.Tensor, key: int | None = None) -> bool:
        """Return whether `target` has the bytes that an earlier load has copied from `source`."""
        if source not in self._by_source:
            return False
        return self._by_source[source] == _checksum_of(target, key, self.of_current)

    def note_copy(self, source: Hashable, target: torch.Tensor, key: int | None = None) -> None:
        """Call this right after the copy, before a `load_state_dict()` can change the target."""
        is_wanted = self.is_another_load_coming and target.nbytes >= COMPARED_BYTES_MIN
        if is_wanted and source not in self._by_source:
            self._by_source[source] = _checksum_of(target, key, {})
            if key is not None:
                self.of_saved[key, target.nbytes] = self._by_source[source]


def _checksum_of(target: torch.Tensor, key: int | None, known: RegionChecksums) -> int:
    if key is None:
        return region_checksums({0: as_bytes(target)}, {})[0]
    return region_checksums({key: target}, known)[key]
