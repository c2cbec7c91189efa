"""An all-gather of bytes among the replica groups, which survives the failure of a group.

It takes two all-reduces in the current step. The first has the values' lengths, and the second
their bytes. Each is a sum of zeros, in which every member has filled its own slice. The results of
reductions are final whatever fails, so all survivors get the same values.
"""

from collections.abc import Callable, Mapping

import torch

from everstep.core.types import MemberId, Quorum
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.header import bytes_of
from everstep.replica_groups.engine.reductions.reduction_log import Reduction

_LENGTH_BYTES = 8


def gather(
    own: bytes,
    me: MemberId,
    reduce: Callable[[Reduction], None],
    what: str,
    *,
    is_alike_in_group: bool = False,
) -> dict[MemberId, bytes] | None:
    """Return the value of each full member that has taken part, or None if the attempt is over.

    `reduce` makes one reduction and waits for it. `what` names the operations: members compare the
    name, and error messages may show it.

    The ranks of a group must make equally many reductions. So the second one is skipped for empty
    values only with `is_alike_in_group`, which says that all ranks of a group pass the same value.
    """
    lengths = Gather(len(own).to_bytes(_LENGTH_BYTES, "little"), me, what)
    reduce(lengths)
    if lengths.values is None:
        return None
    length_of = {member: int.from_bytes(it, "little") for member, it in lengths.values.items()}
    if is_alike_in_group and not any(length_of.values()):
        return dict.fromkeys(length_of, b"")
    contents = Gather(own, me, what, length_of)
    reduce(contents)
    return contents.values


class Gather:
    """A Reduction (reduction_log.py) in which each member fills its own slice of bytes."""

    def __init__(
        self, own: bytes, me: MemberId, what: str, length_of: Mapping[MemberId, int] | None = None
    ) -> None:
        """Without `length_of`, all members' values are as long as `own`."""
        self._own = own
        self._me = me
        self._what = what
        self._length_of = length_of or {}
        # Each member's slice of the buffer.
        self._stretches: dict[MemberId, slice] = {}
        self._buffer: torch.Tensor
        self.values: dict[MemberId, bytes] | None = None

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self._stretches = {}
        # One byte more, since the only member with a non-empty value may have died.
        end = 1
        for member in quorum.member_ids:
            start, end = end, end + self._length_of.get(member, len(self._own))
            self._stretches[member] = slice(start, end)
        content = bytearray(end)
        # A group that is still catching up has no slice.
        if self._me in self._stretches:
            content[self._stretches[self._me]] = self._own
        self._buffer = torch.frombuffer(content, dtype=torch.uint8).clone()
        return group.allreduce(self._buffer, ReduceOp.SUM, self._what)

    def result(self) -> torch.Tensor:
        return self._buffer

    def buffer_to_overwrite(self) -> torch.Tensor:
        self._buffer = torch.empty_like(self._buffer)
        return self._buffer

    def hand_over(self) -> None:
        content = bytes_of(self._buffer)
        self.values = {member: content[stretch] for member, stretch in self._stretches.items()}

    def release(self) -> None:
        pass
