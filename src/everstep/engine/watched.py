"""The parameters that the script gave to its Manager: found, named, and laid out in parts to compare."""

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
from everstep.recovery.layout import as_bytes, is_sharded, local_of, raw_view
from everstep.recovery.manifest import dtype_name
from everstep.recovery.snapshot import memory_of

_CHANGEABLE = ("lr", "weight_decay", "momentum", "betas")
PART_BYTES_MIN = 64 << 10  # 5 us to read; a smaller model is one part


def local_values(parameter: Tensor) -> Tensor | None:
    """This rank's values; None where there are none: on "meta", uninitialised, empty, or their memory taken away."""
    if torch.nn.parameter.is_lazy(parameter):
        return None
    values = local_of(parameter) if is_sharded(parameter) else parameter
    try:
        return values if values.data_ptr() else None
    except RuntimeError:  # a subclass of Tensor without memory of its own
        return None


def values_in_memory(values: Tensor) -> Tensor:
    """Their bytes as a flat uint8 tensor: the memory itself, as it lies, or a copy where that has gaps."""
    if is_dense(values):
        return raw_view(values, int(values.storage_offset()) * values.element_size(), values.nbytes)
    return as_bytes(values.detach())


def is_dense(values: Tensor) -> bool:
    """Each byte between the first and the last belongs to one element, in whatever order (channels_last)."""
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
        self, parameter: Tensor, values: Tensor, size: int, where: slice, *, is_on_host: bool
    ) -> None:
        self._parameter = parameter
        self._where = where
        self._address = values.data_ptr()
        self._size = size
        self._is_plain = not is_sharded(parameter)
        self.device = values.device
        self.is_on_host = is_on_host
        # Holds on to the memory, so that it can be read whatever becomes of the parameter.
        self._memory = memory_of(self.read()) if self.is_on_host and is_dense(values) else None

    def is_current(self) -> bool:
        """The parameter's values still lie where they did."""
        values = self._parameter if self._is_plain else local_values(self._parameter)
        return (
            values is not None
            and values.data_ptr() == self._address
            and values.nbytes == self._size
        )

    def read(self) -> Tensor:
        """As a flat uint8 tensor on their device."""
        values = local_values(self._parameter)
        assert values is not None
        return values_in_memory(values)[self._where]

    def memory(self) -> memoryview:
        """For what is on the host."""
        return self._memory if self._memory is not None else memory_of(self.read())


@dataclasses.dataclass(frozen=True)
class Watched:
    """A parameter, and its name for people: "layers.2.weight of 'model'"."""

    name: str
    parameter: Tensor

    def __str__(self) -> str:
        if torch.nn.parameter.is_lazy(self.parameter):
            return f"{self.name}, uninitialised"
        values = local_of(self.parameter) if is_sharded(self.parameter) else self.parameter
        strides = "" if values.is_contiguous() else f" with strides {list(values.stride())}"
        return f"{self.name}, {dtype_name(values.dtype)} {list(values.shape)}{strides} on {values.device.type}"


class Layout:
    """All bytes of the parameters, one after another, in `parts` of equal size: part `step % parts` in each step.

    It depends on names, shapes, dtypes and strides alone, so members that run the same script have the same one.
    """

    def __init__(self, watched: Sequence[Watched], parts_max: int, host: str) -> None:
        self.watched = tuple(watched)
        # equal on members that compare the same parts
        self.texts = (f"within={parts_max}", *map(str, watched))
        self.digest = xxhash.xxh3_64_intdigest("\n".join(self.texts).encode())
        self._values = [local_values(each.parameter) for each in watched]
        sizes = [values.nbytes if values is not None else 0 for values in self._values]
        self._begins = list(accumulate(sizes, initial=0))
        self.parts = max(1, min(parts_max, -(-self._begins[-1] // PART_BYTES_MIN)))
        self._hollow = [
            each.parameter for each, size in zip(watched, sizes, strict=True) if not size
        ]
        self._pieces: dict[int, list[Piece]] = {}
        self._host = host
        self.is_on_host = all(
            values is None or values.device.type == host for values in self._values
        )

    def pieces(self, part: int) -> list[Piece]:
        """What it consists of; looked up once."""
        if part not in self._pieces:
            self._pieces[part] = [
                self._piece(index, values, low, high)
                for index, low, high in self._ranges(part)
                if (values := self._values[index]) is not None
            ]
        return self._pieces[part]

    def whole(self, index: int) -> list[Piece]:
        """All of one parameter."""
        values = self._values[index]
        return [] if values is None else [self._piece(index, values, 0, values.nbytes)]

    def indices(self, part: int) -> list[int]:
        """The parameters that have bytes in it."""
        return [index for index, _, _ in self._ranges(part)]

    def is_current(self, part: int) -> bool:
        """What this part is read from is where it was, and no parameter has got its first values since."""
        has_grown = self._hollow and any(
            local_values(parameter) is not None for parameter in self._hollow
        )
        return not has_grown and all(piece.is_current() for piece in self.pieces(part))

    def _piece(self, index: int, values: Tensor, begin: int, end: int) -> Piece:
        size = self._begins[index + 1] - self._begins[index]
        is_on_host = values.device.type == self._host
        return Piece(
            self.watched[index].parameter, values, size, slice(begin, end), is_on_host=is_on_host
        )

    def _ranges(self, part: int) -> Iterator[tuple[int, int, int]]:
        total = self._begins[-1]
        begin, end = part * total // self.parts, (part + 1) * total // self.parts
        for index, at in enumerate(self._begins[:-1]):
            low, high = max(begin, at), min(end, self._begins[index + 1])
            if low < high:
                yield index, low - at, high - at


class WatchedParameters:
    """Of modules and optimizers, each parameter once; found anew whenever any was added, removed or replaced."""

    def __init__(self, parts_max: int, host: str) -> None:
        """`parts_max`: in how many parts a large model is compared; `host`: whose memory is read directly."""
        self._parts_max = parts_max
        self._host = host
        self._modules: dict[str, torch.nn.Module] = {}
        self._optimizers: dict[str, torch.optim.Optimizer] = {}
        self._tables: list[Mapping[str, object]] = []  # of the modules, when the layout was made
        self._seen: list[object] = []  # in them, and in the optimizers' groups
        self._layout: Layout | None = None

    def watch(self, name: str, thing: object) -> None:
        """A module or an optimizer, or a method of one; anything else has no parameters."""
        owner = getattr(thing, "__self__", thing)
        if isinstance(owner, torch.nn.Module):
            self._modules[name] = owner
        elif isinstance(owner, torch.optim.Optimizer):
            self._optimizers[name] = owner
        self._layout = None

    def modules(self) -> dict[str, torch.nn.Module]:
        return dict(self._modules)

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
        """What the optimizers step with now: the learning rates, and what else scripts change as they train."""
        return [number for _, group, key in self._settings() for number in _numbers(group[key])]

    def take_over(self, settings: Sequence[float]) -> str:
        """`settings` of another member; returns the first that was different here, for people."""
        theirs, found = iter(settings), ""
        for name, group, key in self._settings():
            before = _numbers(group[key])
            after = [next(theirs) for _ in before]
            if before == after:
                continue
            found = found or f"{key}={before[0]} of {name!r} ({after[0]} there)"
            if isinstance(group[key], Tensor):
                group[key].fill_(after[0])
            else:
                group[key] = tuple(after) if isinstance(group[key], tuple) else after[0]
        return found

    def _settings(self) -> Iterator[tuple[str, dict[str, Any], str]]:
        for name, optimizer in self._optimizers.items():
            for group in optimizer.param_groups:
                for key in _CHANGEABLE:
                    if key in group:
                        yield name, group, key

    def layout(self, step: int) -> Layout:
        """As it is now; cheap unless the part of `step` shows that it has changed."""
        layout = self._layout
        if layout is not None and self._is_unchanged() and layout.is_current(step % layout.parts):
            return layout
        return self.look_again()

    def look_again(self) -> Layout:
        """Whatever has changed."""
        self._tables = [table for module in self._modules.values() for table in tables_of(module)]
        self._seen = self._look()
        found: dict[int, Watched] = {}
        for name, parameter in self._all():
            found.setdefault(id(parameter), Watched(name, parameter))
        self._layout = Layout([*found.values()], self._parts_max, self._host)
        return self._layout

    def _is_unchanged(self) -> bool:
        now = self._look()
        return len(now) == len(self._seen) and all(map(is_, now, self._seen))

    def _look(self) -> list[object]:
        in_modules = (table.values() for table in self._tables)
        in_optimizers = (
            group["params"]
            for optimizer in self._optimizers.values()
            for group in optimizer.param_groups
        )
        return list(chain(chain.from_iterable(in_modules), chain.from_iterable(in_optimizers)))

    def _all(self) -> Iterator[tuple[str, Tensor]]:
        for name, module in self._modules.items():
            for path, parameter in module.named_parameters():
                yield f"{path} of {name!r}", parameter
        for name, optimizer in self._optimizers.items():
            for number, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    yield f"parameter {index} of group {number} of {name!r}", parameter


BATCH_BYTES = 32 << 20  # of a device's memory for copies
_SEED_MASK = (1 << 64) - 1
_COLUMNS = 1024
_WORD_BYTES = 4


class Digest:
    """Of some pieces, under way where a device computes it."""

    def __init__(self, pieces: Iterable[Piece], seed: int) -> None:
        """Takes as long as reading what lies on the host, and waits for no device."""
        self._host = xxhash.xxh3_64(seed=seed & _SEED_MASK)
        on_devices: dict[torch.device, list[Tensor]] = {}
        for piece in pieces:
            if piece.is_on_host:
                self._host.update(piece.memory())
            else:
                on_devices.setdefault(piece.device, []).append(piece.read())
        self._under_way = [_Copy(sum_of(blocks)) for blocks in on_devices.values()]

    def value(self) -> int:
        """0 to 2**62 - 1; waits for the device."""
        while self._under_way:
            self._host.update(self._under_way.pop(0).read().to_bytes(8, "little", signed=True))
        return self._host.intdigest() >> 2


def digest_of_all(parameters: Iterable[Tensor]) -> int:
    """Return a digest of every byte of these parameters. It waits for their devices."""
    layout = Layout([Watched("", parameter) for parameter in parameters], parts_max=1, host="cpu")
    return Digest(layout.pieces(0), seed=0).value()


class _Copy:
    """One integer on its way to the host, behind what its device had to do before."""

    def __init__(self, number: Tensor) -> None:
        self._number = torch.empty((), dtype=torch.int64, pin_memory=number.is_cuda, device="cpu")
        self._number.copy_(number, non_blocking=number.is_cuda)
        self._arrival = (
            torch.cuda.current_stream(number.device).record_event() if number.is_cuda else None
        )

    def read(self) -> int:
        if self._arrival is not None:
            self._arrival.synchronize()
        return int(self._number)


def sum_of(blocks: Sequence[Tensor]) -> Tensor:
    """An int64 scalar, on their device, that changes with every change of one word of these flat uint8 tensors.

    The words lie in rows of 1024. The sums of rows and of columns, each with a weight of its own, tell a word from
    another in its place; integers add up alike on every device, in any order.
    """
    total = torch.zeros((), dtype=torch.int64, device=blocks[0].device)
    for batch in batches(blocks, BATCH_BYTES):
        size = sum(block.numel() for block in batch)
        padding = batch[0].new_zeros(-size % (_COLUMNS * _WORD_BYTES))
        words = torch.cat([*batch, padding]).view(torch.int32).view(-1, _COLUMNS)
        weights = _weights(words.device)
        rows = (words.sum(1, dtype=torch.int64) * weights[: len(words)]).sum()
        columns = (words.sum(0, dtype=torch.int64) * weights[:_COLUMNS]).sum()
        # odd weights: one word's change is never a multiple of 2**64
        total = total * 3 + rows * 2 + columns
    return total


def batches(blocks: Iterable[Tensor], limit: int) -> Iterator[list[Tensor]]:
    """The same bytes in order, at most `limit` at a time; only a block that is larger is cut."""
    batch: list[Tensor] = []
    room = limit
    for block in blocks:
        for piece in torch.split(block, limit):
            if piece.numel() > room:
                yield batch
                batch, room = [], limit
            batch.append(piece)
            room -= piece.numel()
    if batch:
        yield batch


@functools.cache
def _weights(device: torch.device) -> Tensor:
    """Odd numbers without a pattern, one for each row of a batch; the same on every member."""
    count = BATCH_BYTES // (_COLUMNS * _WORD_BYTES)
    digests = (xxhash.xxh3_64_intdigest(number.to_bytes(4, "little")) for number in range(count))
    return torch.tensor(
        [(digest >> 1) | 1 for digest in digests], dtype=torch.int64, device="cpu"
    ).to(device)


def _numbers(setting: Any) -> list[float]:
    """None of one on a device: to read it would wait for the device."""
    if isinstance(setting, tuple):
        return [number for part in setting for number in _numbers(part)]
    is_away = isinstance(setting, Tensor) and setting.device.type != "cpu"
    return [] if setting is None or is_away else [float(setting)]
