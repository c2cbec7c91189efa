"""The step header: a small table that tells every member which samples each has put into the step.

Each member fills its own row of a small matrix and leaves the others zero, so the sum has all rows.
The matrix is appended to a bucket of gradients, or is a reduction of its own. In a bucket its
integers travel as floats, which would round a large one. So each integer is cut into three pieces
of 21 bits, called *limbs*.

Each backward pass has a header, since a script may draw a batch for each. A digest of the step's
headers goes into the lineage (the hash chain over all committed steps). This makes the lineage
depend on the samples.

With a thousand members the matrix has 24,000 numbers, and every step reads it. So its bytes are
hashed as they are, and become Contributions only when somebody asks for them.
"""

import array
import ctypes
import dataclasses
import functools
import math
from collections.abc import Iterator, Mapping, Sequence

import torch
import xxhash

from everstep.core.types import MemberId, Quorum, RemoteProtocolError
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.upload import upload

# float32 holds integers exactly up to 2**24.
LIMB_BITS = 21
_LIMBS = 3
_LIMB_MASK = (1 << LIMB_BITS) - 1
# See `Contribution.batch_size`.
IS_WAITING = 1


@dataclasses.dataclass(frozen=True)
class Contribution:
    """What one member puts into a step. It is one row of the header."""

    # A digest of the member's sample ids, with 63 bits. In a few steps it is a fingerprint of the
    # previous batch instead (same_batches.py).
    digest: int = 0
    # A step's samples are divided into `slots` parts, and this member has drawn part number `slot`.
    # Without one of Everstep's samplers, `slots` is 0.
    slot: int = 0
    slots: int = 0
    # How many batches it has drawn, and their size. A ShardedLoader knows no size. It sends
    # IS_WAITING there if it has a shard that is not ready, and otherwise 0.
    draws: int = 0
    batch_size: int = 0
    # The member's weight in the average: the number of batches that its gradients are the sum of.
    # With 0 they do not count.
    weight: int = 1
    # With a ShardedLoader, a member reads from at most two shards of the data in a step. `ended` is
    # how many of the two have ended, and `further` is how many of its batches are from the second.
    ended: int = 0
    further: int = 0

    @property
    def columns(self) -> tuple[int, ...]:
        # dataclasses.astuple would copy each value, which is slow.
        return tuple(vars(self).values())


# array and memoryview know the matrix's types by these letters.
_INT64 = "q"
_TYPE_CODES = {torch.float32: "f", torch.float64: "d", torch.int64: _INT64}
_COLUMNS = len(dataclasses.fields(Contribution))
# The matrix has a column for each field of Contribution. These are the indices of three columns.
# The columns from _SLOTS on describe how much a member has drawn.
_SLOT = 1
_SLOTS = 2
_WEIGHT = 5
# How many numbers one member's row has.
ROW_NUMBERS = _COLUMNS * _LIMBS
# No slot needs its highest limb. That limb is 1 if the member asks for an *entry vote*: an extra vote
# at the next boundary, which lets groups join.
_ASKS_FOR_ENTRY = (_SLOT + 1) * _LIMBS - 1
_INVALID_SUM = "the step header's sum holds numbers that no member writes"


class Contributions(Mapping[MemberId, Contribution]):
    """Maps each member to its Contribution to a step, in rank order.

    `len()` and iteration do not decode the matrix. Decoding raises RemoteProtocolError if the
    matrix holds a number that no member could have written.
    """

    def __init__(
        self,
        members: Sequence[MemberId] = (),
        content: bytes = b"",
        dtype: torch.dtype = torch.int64,
    ) -> None:
        """`content` has the bytes of the summed matrix, whose numbers are of `dtype`."""
        self._members = members
        self._content = content
        self._dtype = dtype
        # Caches the results of `common`, by its argument.
        self._common: dict[int, Contribution | None] = {}
        # Some members are in the averages of only the earlier backward passes of the step.
        self.has_lost_members = False

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[MemberId]:
        return iter(self._members)

    def __getitem__(self, member: MemberId) -> Contribution:
        return self._by_member[member]

    @functools.cached_property
    def _matrix(self) -> torch.Tensor:
        """The matrix, with the dimensions member, column and limb."""
        numbers = torch.frombuffer(bytearray(self._content), dtype=self._dtype)
        lowest, highest = (float(number) for number in torch.aminmax(numbers))
        # The comparison is negated so that a NaN fails it, too.
        if not (lowest >= 0 and highest <= _LIMB_MASK):
            raise RemoteProtocolError(_INVALID_SUM)
        return numbers.long().view(len(self), _COLUMNS, _LIMBS)

    @functools.cached_property
    def _by_member(self) -> dict[MemberId, Contribution]:
        rows = self._matrix.tolist() if self._members else []
        return {member: _contribution(row) for member, row in zip(self._members, rows, strict=True)}

    def common(self, drawing_ranks: int) -> Contribution | None:
        """Return the first member's contribution if the step is undisturbed, and else None.

        In an undisturbed step all members have drawn equally often, their slots are in rank order,
        and no slot is missing. So the first contribution describes them all.

        `drawing_ranks` is how many ranks of each group draw samples, and so have a slot. A rank
        shares its header only with the same rank of the other groups. So the slots in a header are
        `drawing_ranks` apart. With 3 groups of 2 ranks:

            the header of the ranks 0 has the slots 0, 2, 4
            the header of the ranks 1 has the slots 1, 3, 5
        """
        if drawing_ranks not in self._common:
            self._common[drawing_ranks] = (
                self._find_common(drawing_ranks) if self._members else None
            )
        return self._common[drawing_ranks]

    def _find_common(self, drawing_ranks: int) -> Contribution | None:
        """Compare the matrix with the one that an undisturbed step would have.

        Every step does this, so it uses no tensor operation and no loop over the members.
        """
        code = _TYPE_CODES[self._dtype]
        numbers = array.array(code, self._content)
        row = numbers[:ROW_NUMBERS]
        if any(map(math.isnan, row)) or min(row) < 0 or max(row) > _LIMB_MASK:
            raise RemoteProtocolError(_INVALID_SUM)
        limbs = list(map(int, row))
        first = _contribution([limbs[at : at + _LIMBS] for at in range(0, ROW_NUMBERS, _LIMBS)])
        # The first group must have the lowest slots.
        if first.slot >= drawing_ranks:
            return None
        # Each group must have `drawing_ranks` slots.
        if first.slots != drawing_ranks * len(self._members):
            return None
        # `expected` gets only the lowest limb of each slot, so every slot must fit into one limb.
        if first.slots > _LIMB_MASK:
            return None
        # Repeat the first row for every member. The slot rises by `drawing_ranks` with each row.
        expected = row * len(self._members)
        expected[_SLOT * _LIMBS :: ROW_NUMBERS] = array.array(
            code, range(first.slot, first.slots, drawing_ranks)
        )
        # The first column has the digests of the members' samples, which always differ. Copy the
        # actual ones, which excludes them from the comparison.
        for limb in range(_LIMBS):
            expected[limb::ROW_NUMBERS] = numbers[limb::ROW_NUMBERS]
        return first if expected.tobytes() == self._content else None

    @functools.cached_property
    def scale(self) -> float:
        """The factor that turns an average over the members into one over all their batches.

        Suppose that 3 members have summed the gradients of 2, 2 and 1 batches. The reduction has
        divided the total by 3, but there are 5 batches. So the factor is 3/5.

        Every step asks for it, so it uses no tensor operation.
        """
        numbers = memoryview(self._content).cast(_TYPE_CODES[self._dtype])  # type: ignore[call-overload]
        # Sum the members' weights. A weight is small, so only its lowest limb is read.
        total = sum(numbers[_WEIGHT * _LIMBS :: ROW_NUMBERS])
        if not 0 <= total <= _LIMB_MASK * len(self._members):
            raise RemoteProtocolError(_INVALID_SUM)
        return len(self._members) / total if total else 1.0

    def with_lost_members(self, earlier: Contributions) -> Contributions:
        """Return these contributions, and those of members that have died since `earlier`.

        `earlier` comes from a previous backward pass of this step, in which the samples of those
        dead members have counted.
        """
        if not earlier or earlier._members == self._members:
            return self
        lost = {member: row for member, row in earlier.items() if member not in self}
        rows = {**self, **lost}
        limbs = [limb for row in rows.values() for limb in _to_limbs(*row.columns)]
        content = array.array(_INT64, limbs)
        merged = Contributions(tuple(rows), content.tobytes())
        merged.has_lost_members = bool(lost)
        return merged

    def shares(self) -> bytes:
        """Return a digest of who has drawn how much. All ranks of a group must have the same."""
        return xxhash.xxh3_64_digest(bytes_of(self._matrix[:, _SLOTS:].contiguous()))


def _contribution(columns: list[list[int]]) -> Contribution:
    numbers = [low + (mid << LIMB_BITS) + (high << 2 * LIMB_BITS) for low, mid, high in columns]
    return Contribution(*numbers)


class StepHeader:
    """Sends this member's contribution, and receives everybody's.

    The methods from `issue` to `release` implement the Reduction protocol, which reduction_log.py
    describes.
    """

    def __init__(self, own: Contribution, *, is_of_backward: bool = False) -> None:
        # Whether this is the header of a backward pass, rather than of some other reduction.
        self.is_of_backward = is_of_backward
        # Whether this member's gradients are to be excluded from the average.
        self.is_weightless = own.weight == 0
        self._own_row = array.array(_INT64, _to_limbs(*own.columns))
        # This holds the matrix if the header is a reduction of its own.
        self._rows: torch.Tensor
        self._members: tuple[MemberId, ...] = ()
        # These are empty until the header has been reduced.
        self.contributions = Contributions()
        self._digest = b""
        # Whether every member has asked for an entry vote.
        self.do_all_ask_for_entry = False

    def ask_for_entry_vote(self) -> None:
        self._own_row[_ASKS_FOR_ENTRY] = 1

    # ---- appended to a bucket

    def write(self, room: torch.Tensor, quorum: Quorum, rank: int) -> None:
        """Write the matrix into `room`, which has ROW_NUMBERS elements for each member."""
        self._members = quorum.member_ids
        rows = array.array(_INT64, [0]) * (ROW_NUMBERS * len(quorum.members))
        rows[rank * ROW_NUMBERS : (rank + 1) * ROW_NUMBERS] = self._own_row
        upload(room, torch.frombuffer(rows, dtype=torch.int64))

    def read(self, room: torch.Tensor) -> None:
        content = bytes_of(room.cpu())
        numbers = array.array(_TYPE_CODES[room.dtype], content)
        column = numbers[_ASKS_FOR_ENTRY::ROW_NUMBERS]
        self.do_all_ask_for_entry = False
        if any(column) and {0, 1}.issuperset(column):
            self.do_all_ask_for_entry = all(column)
            # The requests are not part of the contributions, nor of the lineage.
            numbers[_ASKS_FOR_ENTRY::ROW_NUMBERS] = array.array(numbers.typecode, [0]) * len(column)
            content = numbers.tobytes()
        self._digest = xxhash.xxh3_128_digest(content)
        self.contributions = Contributions(self._members, content, room.dtype)

    # ---- as a reduction of its own

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self._rows = torch.empty(len(quorum.members) * ROW_NUMBERS, dtype=torch.int64, device="cpu")
        self.write(self._rows, quorum, group.rank)
        return group.allreduce(self._rows, ReduceOp.SUM)

    def result(self) -> torch.Tensor:
        return self._rows

    def buffer_to_overwrite(self) -> torch.Tensor:
        self._rows = torch.zeros_like(self._rows)
        return self._rows

    def hand_over(self) -> None:
        self.read(self._rows)

    def release(self) -> None:
        pass

    # ---- results

    def digest(self, made_by: bytes) -> bytes:
        """Return a digest of all rows and of `made_by`, which the caller supplies.

        `made_by` says which quorums have reduced the step's results (see reduction_log.py).
        """
        return xxhash.xxh3_128_digest(self._digest + made_by)


def merge_headers(headers: Sequence[StepHeader]) -> Contributions:
    """Merge the contributions in a step's headers. A header that is not yet reduced adds none.

    A reduction that the script issues itself may have a header too. A member that has died after
    such a reduction, and before its gradients were reduced, has trained on nothing. So only the
    headers of backward passes count, if there are any.
    """
    if len(headers) == 1:
        return headers[0].contributions
    of_backward = [header for header in headers if header.is_of_backward]
    merged = Contributions()
    for header in of_backward or headers:
        merged = header.contributions.with_lost_members(merged)
    return merged


def _to_limbs(*columns: int) -> list[int]:
    return [
        (column >> shift) & _LIMB_MASK
        for column in columns
        for shift in range(0, LIMB_BITS * _LIMBS, LIMB_BITS)
    ]


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Return the bytes of a contiguous tensor on the CPU.

    torch's own way to them leads through NumPy, which need not be installed.
    """
    return ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
