"""Which groups may hold training state outside of the current quorum, and which hold none.

The lighthouse must not restart a job from a checkpoint while an absent group may have newer weights
in memory. Such a group is *missed*. A state is identified by its *branch*, the chain of quorums
that led to it. `a.continues(b)` means that a is b, or descends from b.
"""

import msgspec

from everstep.core.branches import Branch
from everstep.core.messages import Hello, JournalRecord
from everstep.core.types import BoundedSet

OBSOLETE_KEPT_MAX = 16
STATELESS_KEPT_MAX = 100_000
# A Stranger counts as present for this long after its Hello, which it repeats within two seconds.
STRANGER_TIMEOUT_S = 6.0


class Stranger(msgspec.Struct, frozen=True):
    """A process that is not in the quorum, but holds state that is not known to be outdated."""

    hello: Hello
    branch: Branch
    last_seen_at: float  # the time of its most recent Hello
    first_seen_at: float  # the time of the Hello that made it a stranger

    def is_here(self, now: float) -> bool:
        return now < self.last_seen_at + STRANGER_TIMEOUT_S


class Missed(msgspec.Struct, frozen=True):
    """A group that may hold state outside of the current quorum."""

    since: float
    # The branch that led to the group's state, or None if that is unknown.
    branch: Branch | None


class Holders:
    """Knows by its replica_id whether a group may hold state. Only its own methods change it."""

    def __init__(self, record: JournalRecord, *, is_journal_damaged: bool) -> None:
        # No new history begins until each of these is known to hold no state, or is declared dead.
        self.missed: dict[str, Missed] = {}
        # After a damaged journal, any group may hold state, and the lighthouse knows no names to
        # put into `missed`. `are_unknown` then prevents a new history. The record's field
        # `forgotten` lists the missed groups, and an empty tuple there stands for this flag.
        were_holders_unknown = record.forgotten == ()
        self.are_unknown = is_journal_damaged or were_holders_unknown
        # These have said Hello with state, and were told to wait (strangers.py).
        self.strangers: dict[str, Stranger] = {}
        # These certainly hold no state: their process has died or left, or was declared dead. A
        # restarted group that waits as a joiner is also stateless.
        self.stateless: BoundedSet[str] = BoundedSet(STATELESS_KEPT_MAX)
        # The job has finished with the state on these branches, or has discarded it.
        self.obsolete_branches = record.closed

    # ---- one group

    def note_missed(self, group: str, now: float, branch: Branch | None) -> bool:
        """Note that this group may hold state. Returns whether it was added to `missed`."""
        if group in self.stateless or group in self.missed:
            return False
        self.missed[group] = Missed(now, branch)
        return True

    def stop_missing(self, group: str) -> None:
        """Stop waiting for this group's state, and forget the group as a stranger."""
        self.missed.pop(group, None)
        self.strangers.pop(group, None)

    def mark_stateless(self, group: str) -> None:
        """Note that no process of this group holds state.

        The note lasts until the group enters a quorum, or sends a Hello with state.
        """
        self.stateless.add(group)
        self.stop_missing(group)

    def note_holding(self, group: str) -> None:
        """Note that this group holds state, or is about to, so that it is no longer stateless."""
        self.stateless.discard(group)

    def note_stranger(self, hello: Hello, branch: Branch, now: float) -> bool:
        """Record a stranger, and add it and its peers to `missed`. Return whether any is new."""
        name = hello.report.member.replica_id
        before = self.strangers.get(name)
        first_seen_at = before.first_seen_at if before else now
        self.strangers[name] = Stranger(
            hello, branch, last_seen_at=now, first_seen_at=first_seen_at
        )
        # The stranger names its peers, so the lighthouse now knows which groups may hold state.
        self.are_unknown = False
        # The first Hello of a stranger names only a few members of its quorum, in `hello.peers`.
        # After a refusal, its Hellos name all members, in `hello.quorum`.
        peers = [m.replica_id for m in hello.quorum.member_ids] if hello.quorum else hello.peers
        are_new = [self.note_missed(group, now, branch) for group in (name, *peers)]
        # Overwrite the stranger's own entry, since its branch may have changed.
        self.missed[name] = Missed(now, branch)
        return any(are_new)

    # ---- all groups

    def rule_out_unknown(self) -> None:
        """Note that every group of the job has been heard, so no unknown one can hold state."""
        self.are_unknown = False

    def mark_obsolete(self, branch: Branch) -> None:
        """Note that the job has finished with the state on this branch, or has discarded it."""
        if not branch.history:
            # Without a history there is no state to mark.
            return
        is_marked = any(obsolete.continues(branch) for obsolete in self.obsolete_branches)
        if not is_marked:
            self.obsolete_branches = (*self.obsolete_branches, branch)[-OBSOLETE_KEPT_MAX:]

    def continue_from(self, branch: Branch) -> None:
        """Stop waiting for the missed groups, unless one is known to be on another branch."""
        for name, missed in list(self.missed.items()):
            stranger = self.strangers.get(name)
            missed_branch = stranger.branch if stranger is not None else missed.branch
            is_on_other_branch = missed_branch is not None and not branch.continues(missed_branch)
            if not is_on_other_branch:
                self.stop_missing(name)

    def keep_only(self, kept: Branch) -> None:
        """Stop waiting for any group, since the operator has chosen the state on this branch."""
        # Remember only the strangers that hold the kept state or an ancestor of it. The others are
        # checked again at their next Hello.
        self.strangers = {n: s for n, s in self.strangers.items() if kept.continues(s.branch)}
        self.missed.clear()

    def discard_all(self, issued: Branch) -> None:
        """Mark `issued` and every other known branch as obsolete, and wait for no group."""
        branches = [issued, *(missed.branch for missed in self.missed.values())]
        branches += [stranger.branch for stranger in self.strangers.values()]
        # A group may have trained on since the lighthouse learned its branch. So mark each branch's
        # whole history, which includes any later quorums.
        for branch in dict.fromkeys(filter(None, branches)):
            self.mark_obsolete(branch.whole_history())
        self.strangers.clear()
        self.missed.clear()
        self.are_unknown = False
