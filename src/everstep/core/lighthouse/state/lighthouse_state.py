"""The state of one job at the lighthouse: its quorums, its members, and who holds state.

All parts of the lighthouse's state machine share one JobState, which also holds the job's settings
(job_config.py) and its processes (roster.py). `JobState.persist` builds the job's *record*, which
is the part of the JobState that the journal stores. A record has an id, which stays the same over
its updates. If the journal is lost, the job begins a new record with another id. The id also
changes when `JobState.adopt_branch` takes over a branch from another record.

Where a group "holds state", that means the training state: the weights and all that goes with them.
A *branch* is the sequence of quorums that one training state has gone through (core/branches.py).

A quorum id is a pair (epoch, seq). Each start of the lighthouse begins a higher *epoch*, in which
`seq` counts from 1. The ids that are skipped on the way to a new epoch are a *gap*.
"""

from collections.abc import Iterator

import msgspec

from everstep.core.branches import Branch, Gap, with_gap
from everstep.core.failure_detector import FailureDetector
from everstep.core.lighthouse.state.broken_paths import BrokenPaths
from everstep.core.lighthouse.state.ending import Ending
from everstep.core.lighthouse.state.failed_builds import FailedBuild
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.roster import Peer, Roster
from everstep.core.messages import Effect, Hello, JournalRecord, Persist
from everstep.core.types import (
    BoundedDict,
    BoundedSet,
    Cause,
    FailureRound,
    Member,
    MemberId,
    OrderedSet,
    Quorum,
    QuorumId,
    Report,
    in_rank_order,
)

STUCK_KEPT_MAX = 1000
# The journal reserves this many incarnations at a time, so that a group's start costs no write.
INCARNATIONS_RESERVED = 1000
OBSOLETE_KEPT_MAX = 16
GONE_KEPT_MAX = 100_000
# A Stranger counts as present for this long after its Hello, which it repeats within two seconds.
STRANGER_TIMEOUT_S = 6.0
# These causes prove that a member has stopped training, since it or its agent has reported that.
KNOWN_DEAD = (Cause.PROCESS_EXITED, Cause.LEFT)


class OpenRound(msgspec.Struct):
    """One handling of a failure, from the first evidence to the Grant."""

    id: FailureRound
    # A member that has not answered by this time becomes a suspect.
    deadline: float
    opened_at: float
    unanswered: OrderedSet[MemberId]
    reports: dict[MemberId, Report] = {}
    # Why the round cannot be decided, as last sent to the members.
    why_undecided: str = ""
    # `why_undecided` usually includes advice on how the operator can end the wait
    # (operator_advice.py). Just after the lighthouse's start the advice is withheld, since groups
    # may yet connect.
    is_advice_withheld: bool = False
    # This is set if the round was opened because a process group could not be built.
    failed_build: FailedBuild | None = None


class Stranger(msgspec.Struct, frozen=True):
    """A process that is not in the quorum, but holds state that is not known to be outdated."""

    hello: Hello
    branch: Branch
    heard_at: float  # the time of its most recent Hello
    came_at: float  # the time of the Hello that made it a stranger

    def is_here(self, now: float) -> bool:
        return now < self.heard_at + STRANGER_TIMEOUT_S


class Missed(msgspec.Struct, frozen=True):
    """A group that may hold state outside of the current quorum."""

    since: float
    # The branch that led to the group's state, or None if that is unknown.
    branch: Branch | None


class JobState:
    """The mutable state of one job, which the parts of the lighthouse's machine share.

    It only does the bookkeeping, and decides nothing. Several of its collections have similar
    names. These are about members, and hold MemberIds:

        leaving    It was asked to leave at a step boundary, and still trains.
        departed   It has said Goodbye, but is still in the quorum or in a proposal.
        suspects   It seems to have failed. The suspicion may still be dropped before the Grant.
        left_out   The latest Grant has evicted it, and its agent may have to kill it.

    These are about who may hold the training state, and hold replica_ids:

        missed     It may hold state outside of the current quorum. No new history begins until
                   that is ruled out, or the group is given up.
        strangers  It has said Hello with such state, and was told to wait (strangers.py).
        gone       It certainly holds no state: its process has died or left, or was given up. A
                   restarted group that waits as a joiner is also `gone`.
    """

    # Whether this lighthouse began without a quorum in its record, although some group might hold
    # state. That happens after a damaged journal, for example. The method `begin` sets this.
    has_lost_quorums = False
    # The groups that are alive are expected to connect by this time. `begin` sets this too.
    returns_due_at = 0.0

    def __init__(
        self, config: JobConfig, record: JournalRecord | None, *, is_journal_damaged: bool = False
    ) -> None:
        """Continue from the journal's record, if there is one."""
        self.config = config
        self.roster = Roster()
        self.detector: FailureDetector[MemberId] = FailureDetector(
            heartbeat_timeout_s=config.heartbeat_timeout_s,
            link_grace_s=config.link_grace_s,
            ask_before_s=config.heartbeat_timeout_s / 2,
        )
        self.joiners: OrderedSet[MemberId] = OrderedSet()
        # A journal, even a damaged one, shows that a lighthouse has served this job before.
        was_served_before = record is not None or is_journal_damaged
        record = record or JournalRecord(
            config.job_id, config.lighthouse, epoch=0, incarnation_limit=0
        )
        self._loaded_record = record
        self.began_at = 0.0  # when the lighthouse began to serve this job, after its latest start
        self.missed: dict[str, Missed] = {}  # `begin` fills this from the record
        # After a damaged journal, any group may hold state, and the lighthouse knows no names to
        # put into `missed`. `are_holders_unknown` then prevents a new history. The record's field
        # `forgotten` lists the missed groups, and an empty tuple there stands for this flag.
        were_holders_unknown = record.forgotten == ()
        self.are_holders_unknown = is_journal_damaged or were_holders_unknown
        self.strangers: dict[str, Stranger] = {}
        self.gone: BoundedSet[str] = BoundedSet(GONE_KEPT_MAX)
        # A training state is *obsolete* if the job has finished with it, or has given it up.
        self.obsolete_branches = record.closed
        self.start_step = record.start_step  # the step at which the history began
        # The id of the record. It survives a restart of the lighthouse.
        self.record_id = record.lighthouse
        self.epoch = record.epoch + 1
        self.seq = 0
        # An upper bound on the quorum ids issued under this record, usually the most recent one.
        self.newest = record.newest
        # The highest quorum id that the lighthouse has read, in the journal or in a Hello. A Hello
        # with a higher id may show that the record is outdated (old_record.py).
        self.highest_id_seen = record.newest
        self.rounds_opened = 0
        self.history = record.history
        self.current: Quorum | None = record.current
        # These proposals were sent, and the members may still adopt any of them.
        self.proposals: dict[QuorumId, Quorum] = {q.id: q for q in record.proposals}
        # The most recent proposal. It becomes None when the current quorum changes.
        self.latest_proposal = next(reversed(self.proposals.values())) if self.proposals else None
        # Whether the current quorum is the first of its history.
        self.is_founding = record.is_founding
        self.ended = record.ended  # every member has left on purpose
        # Whether the operator has given up the members' state, and no new history has begun yet.
        self.is_state_given_up = record.gives_up
        # The members that have not connected since this lighthouse began, each with its deadline.
        self.return_deadlines: dict[MemberId, float] = {}
        self._journaled_workers = dict(record.workers)
        self.incarnation_limit = record.incarnation_limit  # the highest one that is reserved
        self.gaps: tuple[Gap, ...] = record.gaps  # the ranges of skipped quorum ids
        if was_served_before:
            self._skip_ids_that_may_be_used(record)
        self._last_incarnation = self.incarnation_limit  # all reserved ones may be in use already
        if self.ended:
            # An ended job's training state is obsolete. The record normally lists its branch as
            # obsolete already, but not if an earlier release has written the record.
            self.mark_obsolete(self.issued)
        self.round: OpenRound | None = None
        self.paths = BrokenPaths(config.path_pause_s)
        self.ending = Ending(record.failed)  # stops restarted groups at the job's end
        self.suspects: dict[MemberId, Cause] = {}
        # For each replica_id, this is the highest incarnation that was evicted.
        self.evicted: dict[str, int] = {}
        # These members were suspected for lack of progress. Their link threads still answer, so an
        # answer does not clear the suspicion. An entry stays after the member's eviction, so that
        # the lighthouse can tell the process the cause.
        self.stuck: dict[MemberId, Cause] = BoundedDict(STUCK_KEPT_MAX)
        self.leaving = OrderedSet(m for m in record.leaving if self.is_current(m))
        # The value says whether the member held the training state when it said Goodbye.
        self.departed: dict[MemberId, bool] = {}
        # Evicted by the latest Grant. fencing.py decides whom to kill, and then empties this dict.
        self.left_out: dict[MemberId, Cause] = {}
        # A phrase for logs about the latest Grant: "others went on after 40 ms, 0 steps lost".
        self.how_others_went_on = ""
        self.failures = 0  # a count for the job's status
        # The cache of `known_members`. Its key is the ids of the current quorum and the proposals.
        self._cache_key: tuple[QuorumId | None, ...] = (None,)
        self._cached_members: dict[MemberId, Member] = {}
        self._cached_incarnations: dict[str, list[MemberId]] = {}

    def _skip_ids_that_may_be_used(self, record: JournalRecord) -> None:
        """Skip the epochs and incarnations that may have been issued since this record was written.

        The record may be an old copy that somebody has restored, and nobody knows how many ids were
        issued after it. The wall clock gives a bound, provided that it has not been set back.

        `config.ids_above` is the number of seconds since a fixed date. A job normally uses less
        than one epoch a second, so every epoch used so far is at most `ids_above`. Likewise, a job
        normally uses fewer than INCARNATIONS_RESERVED incarnations a second.
        """
        ids_above = self.config.ids_above
        self.epoch = max(self.epoch, ids_above + 1)
        self.incarnation_limit = max(self.incarnation_limit, ids_above * INCARNATIONS_RESERVED)
        self.gaps = with_gap(record.gaps, record.newest, self.epoch)

    def begin(self, now: float) -> None:
        """Start waiting for the members and the missed groups in the record to reconnect."""
        self.began_at = now
        self.returns_due_at = now + self.config.return_timeout_s
        for member in self.known_members:
            self.expect_back(member, self.returns_due_at)
        # `forgotten` is the record's name for the missed groups.
        for name in self._loaded_record.forgotten or ():
            self.note_missed(name, now, branch=None)
        self.has_lost_quorums = self.current is None and (
            self.are_holders_unknown or bool(self.missed)
        )

    def expect_back(self, member: MemberId, until: float) -> None:
        """Wait for a member that has not said Hello to this lighthouse.

        It is suspected if it stays away past `until`.
        """
        self.return_deadlines[member] = until
        # After `watch(member, t)`, a silent member is suspected at t + heartbeat_timeout_s.
        # Subtract the timeout, so that this happens at `until`.
        self.detector.watch(member, until - self.config.heartbeat_timeout_s)

    def extend_deadlines(self, seconds: float) -> None:
        """Give the members more time to answer the open round, and to connect again."""
        if self.round is not None:
            self.round.deadline += seconds
        self.returns_due_at += seconds
        for member in self.return_deadlines:
            self.return_deadlines[member] += seconds

    # ---- who holds which state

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

    def holders(self) -> Iterator[Peer]:
        """Yield the members of the current quorum that are connected and hold its state."""
        for member in self.current.member_ids if self.current is not None else ():
            peer = self.roster.of(member)
            if peer is None or peer.link is None or member in self.suspects:
                continue
            if peer.holds_state and not peer.has_said_goodbye:
                yield peer

    def has_holder(self) -> bool:
        return next(self.holders(), None) is not None

    def note_missed(self, group: str, now: float, branch: Branch | None) -> bool:
        """Note that this group may hold state. Returns whether it was added to `missed`."""
        if group in self.gone or group in self.missed:
            return False
        self.missed[group] = Missed(now, branch)
        return True

    def stop_missing(self, group: str) -> None:
        self.missed.pop(group, None)
        self.strangers.pop(group, None)

    def note_gone(self, group: str) -> None:
        """Note that no process of this group holds state.

        The note lasts until the group enters a quorum, or sends a Hello with state.
        """
        self.gone.add(group)
        self.stop_missing(group)

    def mark_obsolete(self, branch: Branch) -> None:
        """Note that the job has finished with the state on this branch, or has given it up."""
        if not branch.history:
            # Without a history there is no state to mark.
            return
        is_marked = any(obsolete.continues(branch) for obsolete in self.obsolete_branches)
        if not is_marked:
            self.obsolete_branches = (*self.obsolete_branches, branch)[-OBSOLETE_KEPT_MAX:]

    # ---- quorums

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

    def current_suspects(self) -> tuple[MemberId, ...]:
        """Return the suspects that are in the current quorum."""
        return tuple(member for member in self.suspects if self.is_current(member))

    def is_current(self, member: MemberId) -> bool:
        return self.current is not None and self.current.is_member(member)

    def new_quorum(self, members: dict[MemberId, Member], store: str = "") -> Quorum:
        """Return a quorum of these members under the next id.

        Without `store`, the quorum uses the store of its first member.
        """
        self.seq += 1
        ordered = in_rank_order(members.values())
        self.newest = QuorumId(self.epoch, self.seq)
        return Quorum(self.newest, ordered, store or ordered[0].store)

    def enter(self, quorum: Quorum) -> None:
        """Make this quorum the current one. Its members hold the state, or are about to."""
        self.current = quorum
        for member in quorum.member_ids:
            self.gone.discard(member.replica_id)

    def begin_epoch(self, epoch: int) -> None:
        """Issue ids of this later epoch from now on."""
        self.gaps = with_gap(self.gaps, self.newest, epoch)
        self.epoch = epoch
        self.seq = 0

    def forget_quorums(self) -> None:
        """Drop every quorum, and with it all membership."""
        self.current = None
        self.round = None
        self.latest_proposal = None
        self.is_founding = False
        # The cache is reset, since a quorum that is adopted from another record may have the
        # same id as the cached one.
        self._cache_key = (None,)
        self._cached_members = {}
        self._cached_incarnations = {}
        self.proposals.clear()
        self.suspects.clear()
        self.departed.clear()
        self.leaving.clear()

    def adopt_branch(self, quorum: Quorum, branch: Branch) -> None:
        """Let the job go on from the training state that some strangers hold.

        `branch` led to that state, and ends with `quorum`. The record forgets its own quorums, and
        continues `branch` instead, with `quorum` as the current quorum.
        """
        self.forget_quorums()
        self.record_id = branch.lighthouse
        self.history = branch.history
        self.current = quorum
        # Take over the branch's ids first, so that `begin_epoch` notes the gap that follows them.
        self.newest = branch.newest
        self.gaps = branch.gaps
        # Future quorums need an unused epoch. `ids_above` is a bound, taken from the clock, on the
        # epochs that earlier lighthouses have used.
        highest_used_epoch = max(self.epoch, self.config.ids_above, quorum.id.epoch)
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

        self.ended = False
        self.is_state_given_up = False
        self.start_step = 0
        self.evicted.clear()
        self.stuck.clear()
        hellos = [stranger.hello for stranger in self.strangers.values()]
        self._journaled_workers = {hello.report.member: hello.workers for hello in hellos}
        # Stop waiting for the missed groups. But go on waiting for a group whose training state is
        # known to be on another branch than the adopted one.
        for name, missed in list(self.missed.items()):
            stranger = self.strangers.get(name)
            missed_branch = stranger.branch if stranger is not None else missed.branch
            is_on_other_branch = missed_branch is not None and not branch.continues(missed_branch)
            if not is_on_other_branch:
                self.stop_missing(name)

    # ---- incarnations

    def evict(self, member: MemberId) -> None:
        """Bar this incarnation, and every earlier one of its group, from returning."""
        name = member.replica_id
        self.evicted[name] = max(member.incarnation, self.evicted.get(name, 0))

    def is_evicted(self, member: MemberId) -> bool:
        return member.incarnation <= self.evicted.get(member.replica_id, 0)

    def raise_incarnations(self, taken: int) -> None:
        """Make new incarnations exceed `taken`, which some process already has.

        An earlier lighthouse, whose record is lost, may have assigned incarnations above `taken`.
        So new incarnations also exceed a bound that is computed from the clock.
        `_skip_ids_that_may_be_used` explains that bound.
        """
        floor = max(taken, self.config.ids_above * INCARNATIONS_RESERVED)
        self._last_incarnation = max(self._last_incarnation, floor)
        self.incarnation_limit = max(self.incarnation_limit, floor)

    def new_incarnation(self, out: list[Effect]) -> int:
        """Return an incarnation that no lighthouse of this job has used before.

        If more incarnations must be reserved, a Persist is appended to `out`.
        """
        self._last_incarnation += 1
        if self._last_incarnation > self.incarnation_limit:
            self.incarnation_limit = self._last_incarnation - 1 + INCARNATIONS_RESERVED
            out.append(self.persist())
        return self._last_incarnation

    # ---- the record

    def persist(self) -> Persist:
        """Return the effect that writes the job's up-to-date record to the journal."""
        named_workers = []
        for member in self.known_members:
            workers = self.workers_of(member)
            if any(workers):
                named_workers.append((member, workers))
        record = JournalRecord(
            job_id=self.config.job_id,
            lighthouse=self.record_id,
            epoch=self.epoch,
            incarnation_limit=self.incarnation_limit,
            history=self.history,
            current=self.current,
            proposals=tuple(self.proposals.values()),
            is_founding=self.is_founding,
            ended=self.ended,
            leaving=tuple(self.leaving),
            gives_up=self.is_state_given_up,
            # `forgotten` has the names of the missed groups. If no group is missed, it is an empty
            # tuple when `are_holders_unknown` is set, and None otherwise.
            forgotten=tuple(self.missed) if self.missed or self.are_holders_unknown else None,
            newest=self.newest,
            workers=tuple(named_workers),
            gaps=self.gaps,
            closed=self.obsolete_branches,
            start_step=self.start_step,
            failed=tuple(self.ending.failed),
        )
        return Persist(record)

    def workers_of(self, member: MemberId) -> tuple[str, ...]:
        """Return the names of the member's processes.

        If the member has not said Hello to this lighthouse, they come from the journal.
        """
        peer = self.roster.of(member)
        return peer.hello.workers if peer is not None else self._journaled_workers.get(member, ())
