"""Finds the parameters that the script gave to its Manager, and lays their bytes out in parts.

To detect diverging weights, the members compare a digest of one *part* in each step
(comparison.py). `WatchedParameters` finds the parameters, and a `Layout` divides their bytes into
parts of equal size. A part consists of `Piece`s, each a byte range of one parameter. `Digest`
hashes the pieces.
"""

import dataclasses
import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from operator import is_
from typing import Any

import torch
import xxhash
from torch import Tensor

from everstep.collectives.torch_private import tables_of
from everstep.recovery.layout import as_bytes, raw_view
from everstep.recovery.manifest import dtype_name
from everstep.recovery.sharded import is_sharded, local_of
from everstep.recovery.snapshot import memory_of

# Scripts change these settings of an optimizer while they train.
_CHANGEABLE_SETTINGS = ("lr", "weight_decay", "momentum", "betas")
# A small model is divided into fewer parts than a large one, so that each part still has about this
# size. Reading such a part takes 5 us.
PART_BYTES_MIN = 64 << 10


def local_values(parameter: Tensor) -> Tensor | None:
    """Return this rank's values of the parameter, or None if it has none.

    It has none if it is on "meta", uninitialised or empty, or if its storage has been freed.
    """
    if torch.nn.parameter.is_lazy(parameter):
        return None
    values = local_of(parameter) if is_sharded(parameter) else parameter
    try:
        return values if values.data_ptr() else None
    except RuntimeError:
        # This is a subclass of Tensor that has no memory of its own.
        return None


def values_in_memory(values: Tensor) -> Tensor:
    """Return the bytes of `values` as a flat uint8 tensor.

    That is a view of the memory in its own order, or a copy if the memory has gaps.
    """
    if is_dense(values):
        return raw_view(values, int(values.storage_offset()) * values.element_size(), values.nbytes)
    return as_bytes(values.detach())


def is_dense(values: Tensor) -> bool:
    """Return whether the elements fill their memory without gaps or overlaps.

    They may do so in any order, such as channels_last.
    """
    # In ascending order, each stride must be the product of the sizes before it. A dimension of
    # size 1 may have any stride.
    expected = 1
    for stride, size in sorted(zip(values.stride(), values.shape, strict=True)):
        if size != 1:
            if stride != expected:
                return False
            expected *= size
    return True


class Piece:
    """A range of a parameter's bytes, in the order of its memory."""

    def __init__(
        self, parameter: Tensor, values: Tensor, size: int, byte_range: slice, *, is_on_host: bool
    ) -> None:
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
        if torch.nn.parameter.is_lazy(self.parameter):
            return f"{self.name}, uninitialised"
        values = local_of(self.parameter) if is_sharded(self.parameter) else self.parameter
        strides = "" if values.is_contiguous() else f" with strides {list(values.stride())}"
        kind = f"{dtype_name(values.dtype)} {list(values.shape)}"
        return f"{self.name}, {kind}{strides} on {values.device.type}"


class Layout:
    """All bytes of the parameters, one after another, divided into `parts` of equal size.

    A step compares the part `step % parts`. The layout depends only on names, shapes, dtypes and
    strides, so members that run the same script have the same one.

    `host` is the type of device whose memory is read directly, normally "cpu".
    """

    def __init__(self, watched: Sequence[Watched], parts_max: int, host: str) -> None:
        self.watched = tuple(watched)
        # Members with the same layout have the same texts, and the same digest of them. The first
        # text says within how many steps all weights are compared. Then comes one text for each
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
        return not has_grown and all(piece.is_current() for piece in self.pieces(part))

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


class WatchedParameters:
    """The parameters of the watched modules and optimizers, each of them once.

    They are collected again whenever one was added, removed or replaced. This class also reads and
    sets the optimizers' settings, such as the learning rate, which the members compare too.
    """

    def __init__(self, parts_max: int, host: str) -> None:
        """The parameters are divided into at most `parts_max` parts.

        `host` is the type of device whose memory is read directly.
        """
        self._parts_max = parts_max
        self._host = host
        self._modules: dict[str, torch.nn.Module] = {}
        self._optimizers: dict[str, torch.optim.Optimizer] = {}
        # The next two fields let `layout` notice a change without walking through the modules.
        # `_tables` has the very dicts in which torch keeps each module's parameters and children.
        # So a parameter that the script adds or replaces shows up in them.
        self._tables: list[Mapping[str, object]] = []
        # The objects in `_tables` and in the optimizers' groups when the layout was made.
        self._objects_at_layout: list[object] = []
        self._layout: Layout | None = None

    def watch(self, name: str, thing: object) -> None:
        """Watch `thing` if it is a module or an optimizer. For a bound method, watch its object.

        Anything else has no parameters, and is ignored.
        """
        owner = getattr(thing, "__self__", thing)
        if isinstance(owner, torch.nn.Module):
            self._modules[name] = owner
        elif isinstance(owner, torch.optim.Optimizer):
            self._optimizers[name] = owner
        self._layout = None

    def modules(self) -> dict[str, torch.nn.Module]:
        return dict(self._modules)

    def optimizers(self) -> list[torch.optim.Optimizer]:
        return list(self._optimizers.values())

    def optimizer_state(self, module: torch.nn.Module) -> list[Tensor]:
        """Return the tensors that the optimizers keep for this module's parameters."""
        return [
            value
            for optimizer in self._optimizers.values()
            for parameter in module.parameters()
            for _, value in sorted(optimizer.state.get(parameter, {}).items())
            if isinstance(value, Tensor)
        ]

    def settings(self) -> list[float]:
        """Return the optimizers' learning rates, and the other settings that scripts change."""
        return [number for _, group, key in self._settings() for number in _numbers_in(group[key])]

    def take_over(self, settings: Sequence[float]) -> str:
        """Adopt the `settings()` of another member.

        Return a message that describes the first setting that changed, or "" if none did.
        """
        received = iter(settings)
        first_change = ""
        for name, group, key in self._settings():
            before = _numbers_in(group[key])
            after = [next(received) for _ in before]
            if before == after:
                continue
            at = next(index for index, own in enumerate(before) if own != after[index])
            first_change = first_change or f"{key}={before[at]} of {name!r} ({after[at]} there)"
            if isinstance(group[key], Tensor):
                group[key].fill_(after[0])
            elif isinstance(group[key], Sequence):
                group[key] = tuple(after)
            else:
                group[key] = after[0]
        return first_change

    def _settings(self) -> Iterator[tuple[str, dict[str, Any], str]]:
        """Yield the optimizer's name, the parameter group and the key of each setting."""
        for name, optimizer in self._optimizers.items():
            for group in optimizer.param_groups:
                for key in _CHANGEABLE_SETTINGS:
                    if key in group:
                        yield name, group, key

    def layout(self, step: int) -> Layout:
        """Return the current layout. This is cheap unless something has changed.

        To notice memory that has moved, it looks only at the part that `step` compares.
        """
        layout = self._layout
        if layout is not None and self._is_unchanged() and layout.is_current(step % layout.parts):
            return layout
        return self.look_again()

    def look_again(self) -> Layout:
        """Collect all parameters again, and return their new layout."""
        self._tables = [table for module in self._modules.values() for table in tables_of(module)]
        self._objects_at_layout = self._current_objects()
        found: dict[int, Watched] = {}
        for name, parameter in self._named_parameters():
            found.setdefault(id(parameter), Watched(name, parameter))
        self._layout = Layout([*found.values()], self._parts_max, self._host)
        return self._layout

    def _is_unchanged(self) -> bool:
        now = self._current_objects()
        return len(now) == len(self._objects_at_layout) and all(
            map(is_, now, self._objects_at_layout)
        )

    def _current_objects(self) -> list[object]:
        """Return the objects that are in the modules' tables and the optimizers' groups now."""
        in_modules = (table.values() for table in self._tables)
        in_optimizers = (
            group["params"]
            for optimizer in self._optimizers.values()
            for group in optimizer.param_groups
        )
        return list(chain(chain.from_iterable(in_modules), chain.from_iterable(in_optimizers)))

    def _named_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each parameter with its name for messages. A parameter may come several times."""
        for name, module in self._modules.items():
            for path, parameter in module.named_parameters():
                yield f"{path} of {name!r}", parameter
        for name, optimizer in self._optimizers.items():
            for number, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    yield f"parameter {index} of group {number} of {name!r}", parameter


# `sum_of` copies at most this many bytes at a time, to limit its use of device memory.
BATCH_BYTES = 32 << 20
_SEED_MASK = (1 << 64) - 1
# `sum_of` lays the bytes out in rows of this many words.
_COLUMNS = 1024
_WORD_BYTES = 4


class Digest:
    """A digest of some pieces. Devices compute their share of it in the background."""

    def __init__(self, pieces: Iterable[Piece], seed: int) -> None:
        """Hash the pieces on the host, and start the work on the devices without waiting for it."""
        self._hash = xxhash.xxh3_64(seed=seed & _SEED_MASK)
        on_devices: dict[torch.device, list[Tensor]] = {}
        for piece in pieces:
            if piece.is_on_host:
                self._hash.update(piece.memory())
            else:
                on_devices.setdefault(piece.device, []).append(piece.read())
        self._device_sums = [_PendingInteger(sum_of(blocks)) for blocks in on_devices.values()]

    def value(self) -> int:
        """Wait for the devices, and return the digest: a number from 0 to 2**62 - 1."""
        while self._device_sums:
            number = self._device_sums.pop(0).read()
            self._hash.update(number.to_bytes(8, "little", signed=True))
        # The digest must stay below 2**62, which comparison.py uses to say "no digest".
        return self._hash.intdigest() >> 2


def digest_of_all(parameters: Iterable[Tensor]) -> int:
    """Return a digest of every byte of these parameters. It waits for their devices."""
    layout = Layout([Watched("", parameter) for parameter in parameters], parts_max=1, host="cpu")
    return Digest(layout.pieces(0), seed=0).value()


class _PendingInteger:
    """One integer on its way to the host. The copy is queued behind its device's earlier work."""

    def __init__(self, number: Tensor) -> None:
        self._number = torch.empty((), dtype=torch.int64, pin_memory=number.is_cuda, device="cpu")
        self._number.copy_(number, non_blocking=number.is_cuda)
        self._copied_event = (
            torch.cuda.current_stream(number.device).record_event() if number.is_cuda else None
        )

    def read(self) -> int:
        if self._copied_event is not None:
            self._copied_event.synchronize()
        return int(self._number)


def sum_of(blocks: Sequence[Tensor]) -> Tensor:
    """Return a checksum of these flat uint8 tensors, as an int64 scalar on their device.

    Changing any single 32-bit word changes the checksum. The words are arranged in rows of 1024.
    Each row sum and each column sum is multiplied by a weight of its own, so a word's position
    matters too. Integer sums are the same on every device, in any order of addition.
    """
    total = torch.zeros((), dtype=torch.int64, device=blocks[0].device)
    for batch in in_batches(blocks, BATCH_BYTES):
        size = sum(block.numel() for block in batch)
        # Zeros fill up the last row.
        padding = batch[0].new_zeros(-size % (_COLUMNS * _WORD_BYTES))
        words = torch.cat([*batch, padding]).view(torch.int32).view(-1, _COLUMNS)
        weights = _checksum_weights(words.device)
        rows = (words.sum(1, dtype=torch.int64) * weights[: len(words)]).sum()
        columns = (words.sum(0, dtype=torch.int64) * weights[:_COLUMNS]).sum()
        # This multiplies each word by (2 * row weight + column weight), which is odd. A word
        # changes by less than 2**32, and that times an odd number is never a multiple of 2**64.
        # So the change shows even if the sum wraps around.
        batch_sum = rows * 2 + columns
        # The 3 makes the order of the batches matter. It is odd too, so it hides no change.
        total = total * 3 + batch_sum
    return total


def in_batches(blocks: Iterable[Tensor], limit: int) -> Iterator[list[Tensor]]:
    """Group the blocks, in order, into lists of at most `limit` bytes. Larger blocks are split."""
    batch: list[Tensor] = []
    bytes_left = limit
    for block in blocks:
        for piece in torch.split(block, limit):
            if piece.numel() > bytes_left:
                yield batch
                batch = []
                bytes_left = limit
            batch.append(piece)
            bytes_left -= piece.numel()
    if batch:
        yield batch


@functools.cache
def _checksum_weights(device: torch.device) -> Tensor:
    """Return pseudo-random odd numbers, one for each row of a batch, the same on every member."""
    count = BATCH_BYTES // (_COLUMNS * _WORD_BYTES)
    digests = (xxhash.xxh3_64_intdigest(number.to_bytes(4, "little")) for number in range(count))
    # The shift makes an unsigned 64-bit digest fit into an int64, and `| 1` makes it odd.
    return torch.tensor(
        [(digest >> 1) | 1 for digest in digests], dtype=torch.int64, device="cpu"
    ).to(device)


def _numbers_in(setting: Any) -> list[float]:
    """Return the numbers of one setting of an optimizer.

    A tensor on a device yields none, since reading it would wait for the device.
    """
    if isinstance(setting, Sequence) and not isinstance(setting, str):
        return [number for part in setting for number in _numbers_in(part)]
    is_on_device = isinstance(setting, Tensor) and setting.device.type != "cpu"
    return [] if setting is None or is_on_device else [float(setting)]
