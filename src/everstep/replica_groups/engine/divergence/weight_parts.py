"""Divides the bytes of a list of parameters into parts of equal size.

To detect replicas that drift apart, the groups compare a checksum of one part in each step. A
`Layout` says which bytes belong to which part. A part consists of `Piece`s, each a byte range of
one parameter. watched.py makes the layout, and weight_digest.py hashes the pieces.
"""

import dataclasses
from collections.abc import Iterator, Sequence
from itertools import accumulate

import torch
import xxhash
from torch import Tensor

from everstep.state.inspection.parameter_bytes import is_dense, local_values, values_in_memory
from everstep.state.manifest import dtype_name
from everstep.state.sharded import is_sharded, local_of
from everstep.state.snapshot import memory_of

# A small model is divided into fewer parts than a large one, so that each part still has about this
# size. Reading such a part takes 5 us.
PART_BYTES_MIN = 64 << 10


class Piece:
    """A range of a parameter's bytes, in the order of its memory."""

    def __init__(
        self, parameter: Tensor, values: Tensor, size: int, byte_range: slice, *, is_on_host: bool
    ) -> None:
        """`values` is the parameter itself, or this rank's shard if the parameter is sharded."""
        self._parameter = parameter
        self._byte_range = byte_range
        self._address = values.data_ptr()
        # The size of all of `values` in bytes, and not only of this piece.
        self._size = size
        self._is_plain = not is_sharded(parameter)
        self.device = values.device
        self.is_on_host = is_on_host
        # On the host, this is a lasting view of the bytes. It keeps the memory alive, so it
        # is safe to read even after the script has replaced the parameter's data. Values with gaps
        # have no such view, and are copied each time.
        self._memory = memory_of(self.read()) if self.is_on_host and is_dense(values) else None

    def is_current(self) -> bool:
        """Return whether the parameter's values still have the same address and size."""
        values = self._parameter if self._is_plain else local_values(self._parameter)
        return (
            values is not None
            and values.data_ptr() == self._address
            and values.nbytes == self._size
        )

    def read(self) -> Tensor:
        """Return the bytes as a flat uint8 tensor on the parameter's device."""
        values = local_values(self._parameter)
        assert values is not None
        return values_in_memory(values)[self._byte_range]

    def memory(self) -> memoryview:
        """Return the bytes of a piece that is on the host."""
        return self._memory if self._memory is not None else memory_of(self.read())


@dataclasses.dataclass(frozen=True)
class Watched:
    """A parameter, and its name in messages: "layers.2.weight of 'model'"."""

    name: str
    parameter: Tensor

    def __str__(self) -> str:
        """Describe the parameter for `Layout.texts`. Members compare this text and its digest."""
        if torch.nn.parameter.is_lazy(self.parameter):
            return f"{self.name}, uninitialised"
        values = local_of(self.parameter) if is_sharded(self.parameter) else self.parameter
        strides = "" if values.is_contiguous() else f" with strides {list(values.stride())}"
        kind = f"{dtype_name(values.dtype)} {list(values.shape)}"
        return f"{self.name}, {kind}{strides} on {values.device.type}"


class Layout:
    """All bytes of the parameters, one after another, divided into `parts` of equal size.

    A step compares the part `step % parts`. The layout depends only on `parts_max` and on names,
    shapes, dtypes, strides and device types, so members that run the same script have the same one.

    `host` is the type of device whose memory is read directly, normally "cpu".
    """

    def __init__(self, watched: Sequence[Watched], parts_max: int, host: str) -> None:
        self.watched = tuple(watched)
        # The texts describe the layout, so that members can compare their layouts. The first says
        # that all weights are compared within `parts_max` steps. Each other text describes one
        # parameter.
        self.texts = (f"within={parts_max}", *map(str, watched))
        self.digest = xxhash.xxh3_64_intdigest("\n".join(self.texts).encode())
        self._values = [local_values(each.parameter) for each in watched]
        sizes = [values.nbytes if values is not None else 0 for values in self._values]
        # Each parameter's bytes begin at its offset in this list. The last entry is the total.
        self._offsets = list(accumulate(sizes, initial=0))
        self._total_bytes = sum(sizes)
        parts_of_min_size = (self._total_bytes + PART_BYTES_MIN - 1) // PART_BYTES_MIN  # rounded up
        self.parts = max(1, min(parts_max, parts_of_min_size))
        # These parameters have no values on this rank now, but may get some later.
        self._empty_parameters = [
            each.parameter for each, size in zip(watched, sizes, strict=True) if not size
        ]
        self._pieces: dict[int, list[Piece]] = {}
        self._host = host
        self.is_on_host = all(
            values is None or values.device.type == host for values in self._values
        )

    def pieces(self, part: int) -> list[Piece]:
        """Return the pieces that a part consists of. The result is cached."""
        if part not in self._pieces:
            pieces = []
            for index, low, high in self._ranges(part):
                values = self._values[index]
                if values is not None:
                    pieces.append(self._piece(index, values, low, high))
            self._pieces[part] = pieces
        return self._pieces[part]

    def whole(self, index: int) -> list[Piece]:
        """Return the piece that covers one whole parameter, or no piece if that has no values."""
        values = self._values[index]
        return [] if values is None else [self._piece(index, values, 0, values.nbytes)]

    def indices(self, part: int) -> list[int]:
        """Return the indices of the parameters that have bytes in this part."""
        return [index for index, _, _ in self._ranges(part)]

    def is_current(self, part: int) -> bool:
        """Return whether this layout can still be used to read the part.

        It cannot if the part's memory has moved, or if a parameter that had no values has some now.
        """
        has_grown = self._empty_parameters and any(
            local_values(parameter) is not None for parameter in self._empty_parameters
        )
        return not has_grown and all(map(Piece.is_current, self.pieces(part)))

    def _piece(self, index: int, values: Tensor, begin: int, end: int) -> Piece:
        size = self._offsets[index + 1] - self._offsets[index]
        is_on_host = values.device.type == self._host
        return Piece(
            self.watched[index].parameter, values, size, slice(begin, end), is_on_host=is_on_host
        )

    def _ranges(self, part: int) -> Iterator[tuple[int, int, int]]:
        """Yield (index, begin, end) for each parameter that has bytes in the part.

        `begin` and `end` are byte offsets within the parameter.
        """
        part_begin = part * self._total_bytes // self.parts
        part_end = (part + 1) * self._total_bytes // self.parts
        for index, offset in enumerate(self._offsets[:-1]):
            low = max(part_begin, offset)
            high = min(part_end, self._offsets[index + 1])
            if low < high:
                yield index, low - offset, high - offset
