"""Sends one group's module buffers to the other groups of an evaluation, before they evaluate.

In `manager.evaluate()`, a batch's result must not depend on which group's BatchNorm statistics it
meets. So one group, the *source*, exchanges digests of its buffers with each other member that has
a share of the batches, and then sends that member only the buffers that differ. evaluation.py calls
this, and evaluation_buffers.py reads and writes the buffers.
"""

from collections.abc import Iterable

import msgspec

from everstep.replica_groups.engine.evaluation.evaluation_buffers import (
    Digests,
    EvaluationBuffers,
    differing_keys,
)
from everstep.replica_groups.engine.evaluation.evaluation_peers import EvaluationPeers

# Buffers travel through a member's key-value store, in pieces that are small enough for it.
PIECE_BYTES = 192 << 10


class BufferHandover:
    """This rank's side of the handover. `timeout_s` applies to each exchange with another group."""

    def __init__(
        self, peers: EvaluationPeers, buffers: EvaluationBuffers, timeout_s: float
    ) -> None:
        self._peers = peers
        self._buffers = buffers
        self._timeout_s = timeout_s

    def run(self, source: int) -> bool:
        """Send the buffers if this member is `source`, and else receive them from `source`.

        Return False if this member needs the buffers, and they have not arrived.
        """
        # A group that is catching up gets no batches to evaluate, and so needs no buffers.
        if not len(self._buffers) or self._peers.is_learner:
            return True
        if self._peers.own_number == source:
            self._send()
            return True
        return self._receive(source)

    def _send(self) -> None:
        """Compare the buffers with each member that has a share, and send it those that differ."""
        # The members are numbered from 0, and those with a share come first.
        members_with_share = range(self._peers.share_count)
        for peer, keys in self._compare(members_with_share).items():
            self._exchange_pieces(peer, self._buffers.size_of(keys), self._buffers.content(keys))

    def _receive(self, source: int) -> bool:
        """Overwrite the buffers that differ from those of `source`. Return False if that fails."""
        keys = self._compare([source]).get(source)
        if keys is None:
            return False
        size = self._buffers.size_of(keys)
        received = self._exchange_pieces(source, size, content=b"")
        if len(received) != size:
            return False
        self._buffers.overwrite(keys, received)
        return True

    def _compare(self, numbers: Iterable[int]) -> dict[int, list[int]]:
        """Return the keys of the differing buffers, for each peer that answers in time.

        Both sides get both sets of digests, so the peer computes the same keys.
        """
        own = self._buffers.digests()
        answers = self._peers.exchange(
            "digests", msgspec.msgpack.encode(own), numbers, self._timeout_s
        )
        return {
            peer: differing_keys(own, msgspec.msgpack.decode(answer, type=Digests))
            for peer, answer in answers.items()
        }

    def _exchange_pieces(self, peer: int, size: int, content: bytes) -> bytes:
        """Transfer `size` bytes of buffers piece by piece, and return what has come from `peer`.

        Both sides call this, the receiver with an empty `content`. It stops if a piece fails.
        """
        pieces = []
        for start in range(0, size, PIECE_BYTES):
            piece = content[start : start + PIECE_BYTES]
            answers = self._peers.exchange(f"buffers {start}", piece, [peer], self._timeout_s)
            if peer not in answers:
                break
            pieces.append(answers[peer])
        return b"".join(pieces)
