"""Keeps a group that was restarted after a failure from training past the job's end.

Only a group that joins again after a failure counts as rejoined here. Most scripts count their own
steps, as in `for step in range(1000)`. That count restarts with the process, so a rejoined group
would keep training alone after the others have finished.

The members that started before the rejoined group know where the end is. Once all of them have
finished their training, the rejoined group is *relieved*: it votes on no further step. A member
that leaves for any other reason has not finished. A group that was added on purpose is not
relieved, unless it later fails and rejoins.

Rejoined groups come last in a quorum. So the first group, which logs and saves, is one that reaches
the end of its script. This is rule G27 of docs/internals/protocol.md.
"""

from collections.abc import Iterable

import msgspec

from everstep.core.types import (
    REPLICA_ID_CHARS_MAX,
    BoundedDict,
    BoundedSet,
    Cause,
    Member,
    MemberId,
    OrderedSet,
    Quorum,
)

KEPT_MAX = 100_000
# Of the failed groups that new ones have replaced, the journal keeps as many as the quorum has
# members, and at least this many.
REPLACED_KEPT_MIN = 32
# A member that is evicted for these causes has not failed.
HARMLESS_CAUSES = (Cause.LEFT, Cause.WARMING_UP)


class Ending:
    """The failures and finishes of one job's groups."""

    def __init__(self, failed: Iterable[str] = ()) -> None:
        """`failed` comes from the journal."""
        # The groups that have failed. When one of them joins, it counts as rejoined.
        self.failed: BoundedSet[str] = BoundedSet(KEPT_MAX)
        self.failed.update(OrderedSet(failed))
        # Maps each group that has finished its training to the incarnation that did so.
        self.finished: dict[str, MemberId] = BoundedDict(KEPT_MAX)
        self._relieved: BoundedSet[MemberId] = BoundedSet(KEPT_MAX)

    def history_begins(self, first_members: Iterable[MemberId]) -> None:
        """Forget all finishes, and the failures of the members of a new first quorum.

        Those members all count from the same step, however often they were started.
        """
        for member in first_members:
            self.failed.discard(member.replica_id)
        self.finished.clear()
        self._relieved.clear()

    def note_failure(self, group: str) -> None:
        if 0 < len(group) <= REPLICA_ID_CHARS_MAX:
            # The group that has failed last comes last.
            self.failed.discard(group)
            self.failed.add(group)

    def forget_replaced(self, quorum: Quorum, joiners: Iterable[MemberId]) -> None:
        """Forget one long absent group for each of the quorum's joiners that has not rejoined.

        Where each replacement has a new name, the journal would otherwise grow without end. If a
        forgotten group comes after all, it counts as one that was added on purpose.
        """
        newcomers = sum(joiner.replica_id not in self.failed for joiner in joiners)
        present = {member.replica_id for member in quorum.member_ids}
        absent = [group for group in self.failed if group not in present]
        long_absent = absent[: -max(REPLACED_KEPT_MIN, len(present))]
        for group in long_absent[:newcomers]:
            self.failed.discard(group)

    def note_evicted(self, member: MemberId, cause: Cause | None) -> None:
        """Note that a Grant evicts a member that has not said Goodbye."""
        # `cause` is None if the member was not suspected.
        if cause is not None and cause not in HARMLESS_CAUSES:
            self.note_failure(member.replica_id)

    def note_goodbye(self, member: MemberId, *, has_finished: bool) -> None:
        """Note that a member leaves on purpose. If its group joins again, it has not "rejoined"."""
        self.failed.discard(member.replica_id)
        self.finished.pop(member.replica_id, None)
        if has_finished:
            self.finished[member.replica_id] = member

    def with_has_rejoined(self, member: Member) -> Member:
        """Return `member` with `has_rejoined` filled in, for a proposal."""
        return msgspec.structs.replace(member, has_rejoined=member.id.replica_id in self.failed)

    def relieved_in(self, quorum: Quorum) -> tuple[MemberId, ...]:
        """Return the members of `quorum` that are relieved.

        A rejoined member is relieved once each older member has finished or is itself relieved.
        Suppose that A and B have trained from the start, and C has rejoined. C is relieved once
        both A and B have finished. No step commits without every member, so A and B have finished
        after the same step, which is the job's last.

        A member stays relieved after the older ones have left. The Grant that tells it so may get
        lost, and the next Grant must then say it again.
        """
        if not self.finished and not self._relieved:
            return ()
        # Go from the oldest member to the newest, and stop at the first that still has to train.
        oldest_first = sorted(quorum.members, key=lambda member: member.id.incarnation)
        for older_count, member in enumerate(oldest_first):
            # All older members are done, or the loop would have stopped. The oldest member is never
            # relieved, even if it has rejoined: nobody older shows where the job ends.
            if older_count > 0 and member.has_rejoined:
                self._relieved.add(member.id)
            elif not self._is_done(member.id):
                break
        return tuple(member for member in quorum.member_ids if member in self._relieved)

    def _is_done(self, member: MemberId) -> bool:
        return self.finished.get(member.replica_id) == member or member in self._relieved
