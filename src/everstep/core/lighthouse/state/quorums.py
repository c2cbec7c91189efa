"""The quorums of one job: the current one, the proposals, their history, and their ids.

A quorum id is a pair (epoch, seq). The epoch is not a training epoch: it grows at each start of the
lighthouse. In each epoch, `seq` counts from 1. The *record* is the job's entry in the journal, and
a *branch* is the chain of quorums that a history has gone through.
"""

from everstep.core.branches import Branch, Gap, with_gap
from everstep.core.messages import JournalRecord
from everstep.core.types import Member, MemberId, Quorum, QuorumId, in_rank_order


class Quorums:
    """Which quorum trains, and which may follow it. Only its own methods change it."""

    def __init__(self, record: JournalRecord) -> None:
        # The id of the record survives a restart of the lighthouse. It changes if the journal is
        # lost, and when `adopt_branch` continues a branch of another record.
        self.record_id = record.record_id
        self.epoch = record.epoch + 1
        self.seq = 0
        # An upper bound on the quorum ids issued under this record, usually the most recent one.
        self.newest = record.newest
        # The highest quorum id that the lighthouse has read, in the journal or in a Hello. A Hello
        # with a higher id may show that the record is outdated (old_record.py).
        self.highest_id_seen = record.newest
        self.gaps: tuple[Gap, ...] = record.gaps  # the ranges of skipped quorum ids
        self.history = record.history
        self.start_step = record.start_step  # the step at which the history began
        # The size of the history's largest quorum, or 0 if that is unknown.
        self.most_groups = record.most_groups
        self.is_rolled_back = record.is_rolled_back
        self.current: Quorum | None = record.current
        # These proposals were sent, and the members may still adopt any of them.
        self.proposals: dict[QuorumId, Quorum] = {q.id: q for q in record.proposals}
        # The most recent proposal. It becomes None when the current quorum changes.
        self.latest_proposal = next(reversed(self.proposals.values())) if self.proposals else None
        # Whether the current quorum is the first of its history.
        self.is_first_quorum = record.is_first_quorum
        self.ended = record.ended  # every member has left on purpose
        # Whether the operator has discarded the members' state, and no new history has begun yet.
        self.is_state_discarded = record.is_state_discarded
        # The cache of `known_members`. Its key is the ids of the current quorum and the proposals.
        self._cache_key: tuple[QuorumId | None, ...] = (None,)
        self._cached_members: dict[MemberId, Member] = {}
        self._cached_incarnations: dict[str, list[MemberId]] = {}

    # ---- questions

    @property
    def issued(self) -> Branch:
        """The branch of all quorums that were issued under this record, proposals included."""
        return Branch(self.record_id, self.history, self.newest, self.gaps)

    @property
    def served(self) -> Branch | None:
        """The part of `issued` that ends with the current quorum, without later proposals."""
        return self.issued.up_to(self.current.id) if self.current is not None else None

    def has_issued(self, record_id: str, quorum_id: QuorumId) -> bool:
        """Return whether the quorum id was issued under this record, in any of the job's histories.

        `record_id` is the id of the record that `quorum_id` comes from.
        """
        return record_id == self.record_id and self.issued.has_passed(quorum_id)

    @property
    def member_ids(self) -> tuple[MemberId, ...]:
        """The members of the current quorum. Without a quorum there are none."""
        return self.current.member_ids if self.current is not None else ()

    @property
    def known_members(self) -> dict[MemberId, Member]:
        """The members of the current quorum and of every outstanding proposal, in a fixed order."""
        self._update_member_cache()
        return self._cached_members

    def known_as(self, replica_id: str) -> list[MemberId]:
        """Return the incarnations of this group among the known members."""
        self._update_member_cache()
        return self._cached_incarnations.get(replica_id, [])

    def _update_member_cache(self) -> None:
        # The known members are cached, because every message needs them and quorums seldom change.
        key = (self.current.id if self.current else None, *self.proposals)
        if key != self._cache_key:
            members = {m.id: m for m in self.current.members} if self.current else {}
            for proposal in self.proposals.values():
                for member in proposal.members:
                    members.setdefault(member.id, member)
            self._cache_key = key
            self._cached_members = members
            self._cached_incarnations = {}
            for member_id in members:
                self._cached_incarnations.setdefault(member_id.replica_id, []).append(member_id)

    def is_current(self, member: MemberId) -> bool:
        return self.current is not None and self.current.is_member(member)

    # ---- from one quorum to the next

    def start_history(
        self, members: dict[MemberId, Member], prefix: str, start_step: int
    ) -> Quorum:
        """Begin a history whose name starts with `prefix`, and return its first quorum."""
        self.current = self._issue(members)
        self.history = f"{prefix}-{self.current.id}"
        self.start_step = start_step
        self.most_groups = len(members)
        self.is_first_quorum = True
        self.ended = False
        self.is_state_discarded = False
        return self.current

    def propose(self, members: dict[MemberId, Member], store: str) -> Quorum:
        """Add a proposal of these members, and return it."""
        proposal = self._issue(members, store)
        self.proposals[proposal.id] = proposal
        self.latest_proposal = proposal
        return proposal

    def adopt_proposal(self, quorum_id: QuorumId) -> Quorum:
        """Make this proposal the current quorum, and return it. Later proposals stay adoptable."""
        self.current = self.proposals[quorum_id]
        self._count_groups(self.current)
        self.is_first_quorum = False
        # Any change that is still pending is proposed again under a new id, because the members
        # that have just entered never got the earlier proposal.
        self.latest_proposal = None
        for other in [q for q in self.proposals if q <= quorum_id]:
            del self.proposals[other]
        return self.current

    def continue_with(self, survivors: dict[MemberId, Member]) -> Quorum:
        """Make the survivors of a failure the current quorum, and return it. No proposal stays."""
        self.current = self._issue(survivors)
        self._count_groups(self.current)
        self.is_first_quorum = False
        self.proposals.clear()
        self.latest_proposal = None
        return self.current

    def _count_groups(self, quorum: Quorum) -> None:
        # 0 means that the history's largest quorum is unknown, as after `adopt_branch`.
        if self.most_groups:
            self.most_groups = max(self.most_groups, len(quorum.members))

    # ---- from one history to the next

    def forget_history(self) -> None:
        """Drop the history with all its quorums. The ids that it has used stay used."""
        self.history = ""
        self.ended = False
        self.current = None
        self.is_first_quorum = False
        self.proposals.clear()
        self.latest_proposal = None
        # The cache is reset, since a quorum that is adopted from another record may have the
        # same id as the cached one.
        self._cache_key = (None,)
        self._cached_members = {}
        self._cached_incarnations = {}

    def note_end_of(self, history: str) -> None:
        """Note that this history, whose quorums are forgotten already, was ended on purpose."""
        self.history = history
        self.ended = True

    def discard_state(self) -> None:
        """Note the operator's order to begin anew. It holds until there is a quorum again."""
        self.is_state_discarded = True
        self.note_rollback()

    def note_rollback(self) -> None:
        self.is_rolled_back = True

    def adopt_branch(self, quorum: Quorum, branch: Branch, ids_above: int) -> None:
        """Continue this branch, which ends with `quorum`. Call `forget_history` first."""
        self.is_state_discarded = False
        self.start_step = 0
        self.most_groups = 0
        self.record_id = branch.record_id
        self.history = branch.history
        self.current = quorum
        # Take over the branch's ids first, so that `begin_epoch` notes the gap that follows them.
        self.newest = branch.newest
        self.gaps = branch.gaps
        # Future quorums need an unused epoch. `ids_above` is a bound, taken from the clock, on the
        # epochs that earlier lighthouses have used.
        highest_used_epoch = max(self.epoch, ids_above, quorum.id.epoch)
        self.begin_epoch(highest_used_epoch + 1)

        # Keep a late Hello from undoing this adoption. A Hello that names a quorum id above
        # `highest_id_seen` can make the lighthouse drop its current quorum (old_record.py).
        # Suppose that quorum (3, 7) is adopted, and the new epoch is 4. Later a process of another
        # branch connects, and names quorum (3, 9). That id alone must not make the lighthouse drop
        # (3, 7). So `highest_id_seen` becomes (4, 0), which is above every id of an earlier epoch.
        start_of_epoch = QuorumId(self.epoch, seq=0)  # no quorum gets this id: `seq` counts from 1
        self.highest_id_seen = start_of_epoch
        # A restarted lighthouse sets `highest_id_seen` from the journal's copy of `newest`. Raise
        # `newest` too, so that `highest_id_seen` is just as high after a restart.
        self.newest = start_of_epoch

    # ---- ids

    def _issue(self, members: dict[MemberId, Member], store: str = "") -> Quorum:
        """Return a quorum of these members under the next id.

        Without `store`, the quorum uses the store of its first member.
        """
        self.seq += 1
        ordered = in_rank_order(members.values())
        self.newest = QuorumId(self.epoch, self.seq)
        return Quorum(self.newest, ordered, store or ordered[0].store)

    def begin_epoch(self, epoch: int) -> None:
        """Issue ids of this later epoch from now on."""
        self.gaps = with_gap(self.gaps, self.newest, epoch)
        self.epoch = epoch
        self.seq = 0

    def note_seen(self, quorum_id: QuorumId) -> None:
        """Note that a Hello has named this quorum id of this record."""
        self.highest_id_seen = max(self.highest_id_seen, quorum_id)
