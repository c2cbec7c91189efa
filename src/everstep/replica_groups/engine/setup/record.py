"""Records the results of the collectives that a converted script calls before its training loop.

That code is the script's *setup*. A restarted group runs it again while the others are training, so
it gets the recorded results. `combine` computes a result from the groups' values.
"""

import functools
import math
import threading
from collections.abc import Callable, Sequence

import msgspec
import torch
import xxhash

from everstep.state.layout import as_bytes
from everstep.state.manifest import dtype_name

_COMBINE: dict[str, Callable[..., torch.Tensor]] = {
    "sum": torch.add,
    "min": torch.minimum,
    "max": torch.maximum,
}


class Operation(msgspec.Struct, frozen=True):
    """What all groups must agree on in one collective. Each collective runs as an all-reduce."""

    # The script's word for it, such as "broadcast".
    name: str
    op: str = "sum"
    dtype: str = "uint8"
    shape: tuple[int, ...] = (0,)

    @classmethod
    def on(cls, tensor: torch.Tensor, name: str, op: str) -> Operation:
        return cls(name, op, dtype_name(tensor.dtype), tuple(tensor.shape))

    def __str__(self) -> str:
        return (
            f"{self.name} ({self.dtype} {list(self.shape)})"
            if self.name == "all_reduce"
            else self.name
        )


BARRIER = Operation("barrier")
# Every setup ends with this operation, which compares the ranks' random generators.
END = Operation("the start of the loop", "min", "int64", (4, 2))


class Value(msgspec.Struct, frozen=True):
    """A tensor's bytes without the zeros at both ends, since a gather's input is mostly zeros."""

    offset: int = 0
    content: bytes = b""

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Value:
        whole = as_bytes(tensor.detach().cpu().contiguous()).numpy().tobytes()
        rest = whole.lstrip(b"\0")
        return cls(len(whole) - len(rest), rest.rstrip(b"\0"))

    def as_tensor(self, operation: Operation) -> torch.Tensor:
        dtype = getattr(torch, operation.dtype)
        tensor = torch.zeros(math.prod(operation.shape), dtype=dtype, device="cpu")
        if self.content:
            content = torch.frombuffer(bytearray(self.content), dtype=torch.uint8)
            as_bytes(tensor)[self.offset : self.offset + len(content)] = content
        return tensor.view(operation.shape)


class Result(msgspec.Struct, frozen=True):
    """The outcome of one collective."""

    operation: Operation
    value: Value
    # How many groups have taken part.
    groups: int


def combine(operation: Operation, values: Sequence[Value]) -> Result:
    """Reduce the groups' values, in their order."""
    # In a broadcast, all terms but one are zero.
    terms = [value for value in values if value.content or operation.op != "sum"]
    if len(terms) < 2:
        return Result(operation, next(iter(terms), Value()), len(values))
    tensors = (value.as_tensor(operation) for value in terms)
    reduced = functools.reduce(_COMBINE[operation.op], tensors)
    return Result(operation, Value.of(reduced), len(values))


class Record:
    """The results that this group has, in their order. The SetupServer's thread shares it."""

    def __init__(self) -> None:
        self.results: list[Result] = []
        # The history that has begun after this setup, or "" while none is known.
        self.history = ""
        self._digest = xxhash.xxh3_64()
        self._lock = threading.Lock()

    def add(self, index: int, result: Result) -> None:
        """Keep this result, if it is the first that the record lacks."""
        with self._lock:
            if index != len(self.results):
                return
            if result.value.content:
                self._digest.update(result.value.content)
            self.results.append(result)

    @property
    def is_complete(self) -> bool:
        return bool(self.results) and self.results[-1].operation == END

    @property
    def digest(self) -> str:
        """A hash of the results, equal in groups whose scripts have got the same values."""
        return self._digest.hexdigest()
