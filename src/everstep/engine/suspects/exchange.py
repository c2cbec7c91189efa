"""Gives every rank the testimonies of all groups.

They travel in two reductions of the attempt: their lengths, and then their bytes, if there are any.
The results of reductions are final whatever fails, so all survivors hear the same.
"""

from typing import NamedTuple

import msgspec
import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.core.batches.evidence import Sample, Testimony, of_group
from everstep.core.types import MemberId, Quorum
from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.reductions.header import bytes_of
from everstep.engine.step.stepper import Stepper

# The name of these operations. Members compare it, and error messages may show it.
INQUIRY = "an inquiry"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Testimony]).decode
_LENGTH_BYTES = 4


class Hearing(NamedTuple):
    testimonies: list[Testimony]
    # The full members that have taken part.
    members: tuple[MemberId, ...]


def hear_all(
    own: Testimony, suspects: set[Sample], runtime: MemberRuntime, stepper: Stepper
) -> Hearing | None:
    """Exchange the testimonies. Return None if this group loses its place meanwhile."""
    ranks = [own]
    if runtime.siblings is not None:
        runtime.siblings.check_same_place(INQUIRY)
        name = f"inquiry {stepper.current_beginning().attempt_id}"
        ranks = [_decode(each)[0] for each in runtime.siblings.gather(_encode(ranks), name=name)]
    relevant = of_group(ranks, suspects)
    content = _encode(relevant) if relevant else b""
    me = stepper.current_beginning().member

    lengths = _Gather(me, len(content).to_bytes(_LENGTH_BYTES, "little"))
    stepper.reduce_optional(lengths)
    if lengths.values is None:
        return None
    length_of = {member: int.from_bytes(it, "little") for member, it in lengths.values.items()}
    if not any(length_of.values()):
        return Hearing([], tuple(length_of))
    contents = _Gather(me, content, length_of)
    stepper.reduce_optional(contents)
    if contents.values is None:
        return None
    heard = [testimony for each in contents.values.values() if each for testimony in _decode(each)]
    return Hearing(heard, tuple(contents.values))


def await_all(stepper: Stepper) -> None:
    """Return once all have heard. If a member ended earlier, they would hear again without it."""
    stepper.reduce_optional(_Gather(stepper.current_beginning().member, b""))


class _Gather:
    """A Reduction (reduction_log.py) in which each member fills its own stretch of bytes."""

    def __init__(
        self, me: MemberId, own: bytes, length_of: dict[MemberId, int] | None = None
    ) -> None:
        """Without `length_of`, all members' values are as long as `own`."""
        self._me = me
        self._own = own
        self._length_of = length_of or {}
        self._stretches: dict[MemberId, slice] = {}
        self._buffer: torch.Tensor
        self.values: dict[MemberId, bytes] | None = None

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self._stretches = {}
        # One byte more, since the only member with something to say may have died.
        end = 1
        for member in quorum.member_ids:
            start, end = end, end + self._length_of.get(member, len(self._own))
            self._stretches[member] = slice(start, end)
        content = bytearray(end)
        # A learner has no stretch.
        if self._me in self._stretches:
            content[self._stretches[self._me]] = self._own
        self._buffer = torch.frombuffer(content, dtype=torch.uint8).clone()
        return group.allreduce(self._buffer, ReduceOp.SUM, INQUIRY)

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
