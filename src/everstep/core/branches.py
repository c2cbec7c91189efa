"""Tells from quorum ids whether one training state of a job descends from another.

A quorum id is a pair epoch.seq, and the lighthouse takes a new epoch each time it starts. So ids
only grow, but a higher id does not prove a newer state. Suppose the lighthouse has issued the ids
up to 3.7, and the journal loses its latest records. The lighthouse starts again from a record that
ends at 3.5, and issues 4.1. That id is higher than 3.7, but its quorum does not descend from 3.7.

So each start of the lighthouse notes a gap: the ids between the record's newest id and the new
epoch. Here those are the ids above 3.5 and below epoch 4. Later a member connects with the state of
quorum 3.7. The id 3.7 lies in the gap, which shows that the record does not know this quorum.
This works even after many more starts.

The lighthouse sends the gaps to each member that connects (in the message Welcome). The member
sends them back when it connects again (in Hello), so the gaps survive a lost journal.
"""

import msgspec

from everstep.core.types import QuorumId

# Only the newest gaps are kept. A start of the lighthouse adds one only if a quorum id was issued
# since the previous start.
GAPS_MAX = 64
_ABOVE_ALL_IDS = QuorumId(1 << 62, 0)


class Gap(msgspec.Struct, frozen=True, array_like=True):
    """A range of ids that the record has skipped: those above `after` and below epoch `epoch`."""

    after: QuorumId
    epoch: int

    def contains(self, quorum_id: QuorumId) -> bool:
        return self.after < quorum_id and quorum_id.epoch < self.epoch


class Branch(msgspec.Struct, frozen=True, array_like=True):
    """The quorums that a history has gone through: every id up to `newest` that is in no gap."""

    # This is the id of the job's record. The id stays the same when the lighthouse restarts from
    # its journal, even from an old copy. A lighthouse that has lost its journal begins a record
    # with a new id. A lighthouse that takes over a branch from another record takes over that
    # record's id too.
    record_id: str
    # The name of the history within that record.
    history: str
    newest: QuorumId
    gaps: tuple[Gap, ...] = ()

    def has_passed(self, quorum_id: QuorumId) -> bool:
        """Return whether this branch includes `quorum_id`, an id from the same record."""
        if quorum_id > self.newest:
            return False
        return not any(gap.contains(quorum_id) for gap in self.gaps)

    def continues(self, other: Branch) -> bool:
        """Return whether this branch is `other`, or descends from it."""
        is_same_history = (self.record_id, self.history) == (other.record_id, other.history)
        return is_same_history and self.has_passed(other.newest)

    def up_to(self, quorum_id: QuorumId) -> Branch:
        """Return the part of this branch that ends with that quorum."""
        gaps = tuple(gap for gap in self.gaps if gap.epoch <= quorum_id.epoch)
        return Branch(self.record_id, self.history, quorum_id, gaps)

    def whole_history(self) -> Branch:
        """Return a branch with all possible ids. It `continues` every branch of this history."""
        return Branch(self.record_id, self.history, _ABOVE_ALL_IDS)


def with_gap(gaps: tuple[Gap, ...], after: QuorumId, epoch: int) -> tuple[Gap, ...]:
    """Return `gaps` plus the gap from `after`, the newest id so far, to the new epoch `epoch`.

    If no id was issued since the previous gap, that gap is extended instead of adding a new one.
    """
    if gaps:
        *earlier, previous = gaps
        # If the previous gap ends at epoch 4, the first id after that gap is 4.1. A newest id of at
        # most 4.0 then means that epoch 4 has issued no id.
        is_previous_epoch_unused = after <= QuorumId(previous.epoch, seq=0)
        if is_previous_epoch_unused:
            return (*earlier, Gap(previous.after, epoch))
    return (*gaps, Gap(after, epoch))[-GAPS_MAX:]
