"""The step header: by which every member learns who put which samples into the step.

Each member fills one row of a small matrix of integers and leaves the others zero; the sum is everybody's rows. They
ride at the end of a bucket of gradients, as floats that hold 21 bits each exactly, or are a reduction of their own.
Each backward pass of a step has a header, for a script may draw a batch for each; the last one counts. Their digest
makes the lineage depend on the samples.

With a thousand members the matrix has 24,000 numbers, and each step reads it: so its bytes are hashed as they are, and
become numbers and Contributions when somebody asks for them.
"""

import array
import ctypes
import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence

import torch
import xxhash

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.core.types import MemberId, Quorum, RemoteProtocolError
from everstep.engine.upload import upload

LIMB_BITS = 21  # exact in float32, whose integers reach 2**24
_LIMBS = 3
_LIMB_MASK = (1 << LIMB_BITS) - 1


@dataclasses.dataclass(frozen=True)
class Contribution:
    """What one member puts into a step. `digest` is of its sample ids; the rest is where its sampler drew them.

    `weight`: its gradients are the sum of so many; the average is over all members' sums. 0: they do not count.
    `ended`, `further`: of a ShardedLoader, so many shards came to their end, and so many draws are of the second one.
    """

    digest: int = 0  # 63 bits
    slot: int = 0
    slots: int = 0  # 0: it does not draw from a DistributedSampler
    draws: int = 0
    batch_size: int = 0
    weight: int = 1
    ended: int = 0
    further: int = 0

    @property
    def columns(self) -> tuple[int, ...]:
        return tuple(vars(self).values())  # dataclasses.astuple would copy each


_TYPE_CODES = {torch.float32: "f", torch.float64: "d", torch.int64: "q"}  # Python's, of the matrix
_COLUMNS = len(dataclasses.fields(Contribution))
_SLOT, _SLOTS, _WEIGHT = 1, 2, 5  # columns; from _SLOTS on they say how much a member drew
ROW_NUMBERS = _COLUMNS * _LIMBS
_NONSENSE = "the step header's sum holds numbers that no member writes"


class Contributions(Mapping[MemberId, Contribution]):
    """Who put what into a step, in rank order. Counting them costs nothing; each is read when it is asked for."""

    def __init__(
        self,
        members: Sequence[MemberId] = (),
        content: bytes = b"",
        dtype: torch.dtype = torch.int64,
    ) -> None:
        """`content` is the matrix."""
        self._members = members
        self._content = content
        self._dtype = dtype

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[MemberId]:
        return iter(self._members)

    def __getitem__(self, member: MemberId) -> Contribution:
        """Raises RemoteProtocolError, as whatever looks into the matrix."""
        return self._by_member[member]

    @functools.cached_property
    def _columns(self) -> torch.Tensor:
        """Members, columns, limbs."""
        numbers = torch.frombuffer(bytearray(self._content), dtype=self._dtype)
        lowest, highest = (float(number) for number in torch.aminmax(numbers))
        if not (lowest >= 0 and highest <= _LIMB_MASK):  # nan is neither
            raise RemoteProtocolError(_NONSENSE)
        return numbers.long().view(len(self), _COLUMNS, _LIMBS)

    @functools.cached_property
    def _by_member(self) -> dict[MemberId, Contribution]:
        rows = self._columns.tolist() if self._members else []
        return {member: _contribution(row) for member, row in zip(self._members, rows, strict=True)}

    def common(self, shards: int) -> Contribution | None:
        """The first member's, if all drew as often as it did, in the order of their ranks, and no slot is missing.

        `shards`: how many ranks of each group draw. Then there is no need to look at the others. Costs the same for any
        number of members.
        """
        if not self._members:
            return None
        first = _contribution(self._columns[0].tolist())
        if first.slot >= shards or first.slots != shards * len(self) or first.slots > _LIMB_MASK:
            return None
        alike = self._columns[:1, _SLOT:].expand(len(self), -1, -1).clone()
        alike[:, 0, 0] = torch.arange(first.slot, first.slots, shards, device="cpu")
        return first if torch.equal(self._columns[:, _SLOT:], alike) else None

    @functools.cached_property
    def scale(self) -> float:
        """What makes an average over the members one over all that they have added up.

        Each step asks for it: so it takes no tensor operation.
        """
        numbers = memoryview(self._content).cast(_TYPE_CODES[self._dtype])  # type: ignore[call-overload]
        total = sum(numbers[_WEIGHT * _LIMBS :: ROW_NUMBERS])
        if not 0 <= total <= _LIMB_MASK * len(self):  # nan is neither
            raise RemoteProtocolError(_NONSENSE)
        return len(self) / total if total else 1.0

    def after(self, earlier: "Contributions") -> "Contributions":
        """And those who have died since the earlier backward passes of this step, in which their samples counted."""
        if not earlier or earlier._members == self._members:
            return self
        rows = {**self, **earlier, **self}  # the living first
        content = array.array("q", [limb for row in rows.values() for limb in _limbs(*row.columns)])
        return Contributions(tuple(rows), content.tobytes())

    def shares(self) -> bytes:
        """Who drew how much, without which samples: all ranks of one group must say the same."""
        return xxhash.xxh3_64_digest(bytes_of(self._columns[:, _SLOTS:].contiguous()))


def _contribution(columns: list[list[int]]) -> Contribution:
    return Contribution(
        *(sum(limb << LIMB_BITS * i for i, limb in enumerate(limbs)) for limbs in columns)
    )


class StepHeader:
    """Everybody's contributions; by itself a Reduction (engine/journal.py)."""

    def __init__(self, own: Contribution) -> None:
        self.is_weightless = own.weight == 0
        self._own = array.array("q", _limbs(*own.columns))
        self._rows: torch.Tensor  # as a reduction of its own
        self._members: tuple[MemberId, ...] = ()
        self.contributions = Contributions()  # once reduced
        self._digest = b""

    # ---- riding on a bucket

    def write(self, room: torch.Tensor, quorum: Quorum, rank: int) -> None:
        """`room` has ROW_NUMBERS elements a member."""
        self._members = quorum.member_ids
        rows = array.array("q", bytes(8 * ROW_NUMBERS * len(quorum.members)))
        rows[rank * ROW_NUMBERS : (rank + 1) * ROW_NUMBERS] = self._own
        upload(room, torch.frombuffer(rows, dtype=torch.int64))

    def read(self, room: torch.Tensor) -> None:
        content = bytes_of(room.cpu())
        self._digest = xxhash.xxh3_128_digest(content)
        self.contributions = Contributions(self._members, content, room.dtype)

    # ---- as a reduction of its own

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self._rows = torch.empty(len(quorum.members) * ROW_NUMBERS, dtype=torch.int64, device="cpu")
        self.write(self._rows, quorum, group.rank)
        return group.allreduce(self._rows, ReduceOp.SUM)

    def result(self) -> torch.Tensor:
        return self._rows

    def clear(self) -> torch.Tensor:
        self._rows = torch.zeros_like(self._rows)
        return self._rows

    def hand_over(self) -> None:
        self.read(self._rows)

    def release(self) -> None:
        pass

    # ---- results

    def digest(self, made_by: bytes) -> bytes:
        """Over all rows, and `made_by`: where each result of the step was reduced."""
        return xxhash.xxh3_128_digest(self._digest + made_by)


def _limbs(*columns: int) -> list[int]:
    return [
        column >> shift & _LIMB_MASK
        for column in columns
        for shift in range(0, LIMB_BITS * _LIMBS, LIMB_BITS)
    ]


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Of a contiguous tensor on the CPU. (Tensors give their bytes to NumPy alone, which need not be there.)"""
    return ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
