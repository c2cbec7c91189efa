"""Copies from the files of a checkpoint to GPUs, at the speed of their links.

A resume reads the files through private mappings, so that it cannot change them. But pinning such a
mapping would copy all of its pages. So this maps the files once more, as shared memory. Those
mappings are only ever the source of a copy, and no other code gets them.
"""

from collections.abc import Callable

import torch

from everstep.memory.nodes import pinning


class Upload:
    """The copies of one load, on the training thread. They are complete when the block ends."""

    def __init__(self, map_shared: Callable[[int], memoryview]) -> None:
        """`map_shared` maps the file with this number."""
        self._map_shared = map_shared
        self._files: dict[int, pinning.PinnedFile] = {}
        self._gpus: set[torch.device] = set()

    def __enter__(self) -> Upload:
        return self

    def copy(self, file: int, start: int, target: torch.Tensor) -> None:
        """Begin to fill a GPU's flat bytes from that offset of a file, on the current stream."""
        if file not in self._files:
            self._files[file] = pinning.PinnedFile(self._map_shared(file))
        self._gpus.add(target.device)
        for saved, piece in self._files[file].pairs(start, target):
            piece.copy_(saved, non_blocking=True)

    def __exit__(self, *_: object) -> None:
        while self._files:
            self._files.popitem()[1].retire()
        for gpu in self._gpus:
            torch.cuda.current_stream(gpu).synchronize()
        pinning.unpin_retired()
