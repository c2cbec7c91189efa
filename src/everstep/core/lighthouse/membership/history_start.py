"""Decides when groups without state form a job's first quorum, which begins a new history.

No history starts while some group may still hold the job's state in memory. So this file also
decides when the old history is abandoned: when all its holders are dead, or when the operator says
so. This is rule G21 of docs/internals/protocol.md.

With `init_sync`, which is the default, all members of a new history copy the state of one, the
*initial donor*. No history begins unless that state is known to be the right one (rule G22).

In this file, members are those in `Quorums.known_members`: the members of the current quorum, and
also the joiners that are proposed for the next quorum. A *missed* group may hold state outside the
quorum. Once a process of such a group has connected and says that it holds state, the process is a
stranger, and the group stays in `Holders.missed`.
"""

from collections.abc import Collection, Sequence

from everstep.core.events import EventKind, JobEvent, Publish, of_quorum
from everstep.core.lighthouse.state import backends, operator_advice, releases
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.lighthouse.state.suspicions import KNOWN_DEAD
from everstep.core.messages import Activity, Close, Effect, Refused, Send, Switch, Waiting
from everstep.core.types import Cause, Log, MemberId, OrderedSet, RefusalCode, initial_lineage

GROUP_ZERO = "0"
BROADCAST_INTERVAL_S = 1.0
# If the groups are numbered, this one has rank 0.
JOB_FINISHED = Refused(
    RefusalCode.JOB_FINISHED,
    "the other groups have finished this job: there is nothing left to do here. "
    "For a new run, start it again",
)
_NEEDS_INITIAL_DONOR = (
    "the group with the initial weights is missing. That is usually rank 0's group, which may be "
    "the only one that loaded a checkpoint"
)
_INITIAL_DONOR_IS_DOWN = (
    "group {group} is down, and it is the only group that found the state of step {step}. To "
    "start without that state, run `everstep new-history`"
)
STATE_DISCARDED = (
    "the operator discarded the state that this group holds: restart it from its checkpoint"
)
# A Cause says why a member is suspected of having failed. These four point to a dead process,
# rather than a silent, slow or faulty one. PROCESS_EXITED and LEFT count as proof of the death. The
# operator's word that a member is dead is recorded as PROCESS_EXITED, too. LINK_CLOSED and
# SUPERSEDED (a newer process of the member's group has said Hello) only make the death likely.
SIGNS_OF_DEATH = (Cause.PROCESS_EXITED, Cause.LINK_CLOSED, Cause.SUPERSEDED, Cause.LEFT)


class HistoryStart:
    """Starts a history with all expected groups, or with `min_replicas` after a timeout."""

    # The causes that count as proof of a member's death. A test overrides this.
    known_dead: tuple[Cause, ...] = KNOWN_DEAD

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        # At this time the history starts without the groups that are still missing.
        self._deadline: float | None = None
        self._expected_replicas = 0
        self._min_replicas = state.config.min_replicas
        # Why the joiners must wait, as last sent to them.
        self._why_waiting = ""
        self._is_advice_withheld = False
        self._next_broadcast_at = 0.0
        # The group whose state the latest history began with, and that state's step. If that
        # history is lost, the next one does not begin at an earlier step without this group.
        self._initial_donor: tuple[str, int] | None = None
        # Why no joiner could be the initial donor, at the latest try to start.
        self._why_no_donor = ""

    def next_deadline(self) -> float | None:
        return self._deadline if self._state.quorums.current is None else None

    def extend_deadline(self, seconds: float) -> None:
        if self._deadline is not None:
            self._deadline += seconds

    @property
    def why_waiting(self) -> str:
        """What a new history waits for, or "" if none is about to start."""
        return self._why_waiting if self._joiners and self._state.quorums.current is None else ""

    @property
    def is_advice_withheld(self) -> bool:
        """Whether `why_waiting` lacks the usual advice on how the operator can end the wait.

        Just after the lighthouse's start that advice is withheld, since groups may yet connect.
        """
        return bool(self.why_waiting) and self._is_advice_withheld

    def try_start(self, now: float) -> list[Effect]:
        """Start a history if it is time, or tell the joiners what they wait for."""
        state = self._state
        has_quorum = state.quorums.current is not None
        has_unfinished_history = bool(state.quorums.history) and not state.quorums.ended
        if has_quorum or has_unfinished_history:
            self._deadline = None
            return []
        # After a damaged journal, it is unknown which groups hold training state. But once every
        # group of the job waits as a joiner, it is clear that none does.
        if state.holders.are_unknown and self._are_all_groups_joiners():
            state.holders.rule_out_unknown()
        if self._joiners and self._may_anybody_hold_state():
            self._deadline = None
            why = self.why_nothing_begins(now)
            is_early = operator_advice.has_just_begun(state, now)
            return self._tell_why_waiting(why, now, is_advice_withheld=is_early)
        if not self._joiners:
            self._deadline = None
            self._initial_donor = None
            self._reset_group_counts()
            return []
        if self._deadline is None:
            self._deadline = now + state.config.join_timeout_s
        # Each joiner's Hello says how many groups the job expects and needs. The highest numbers
        # count. This method runs after each Hello, so it has to read only the newest joiner's.
        newest = self._roster.of(next(reversed(self._joiners)))
        if newest is not None:
            self._expected_replicas = max(self._expected_replicas, newest.hello.expected_replicas)
            self._min_replicas = max(self._min_replicas, newest.hello.min_replicas)
        are_enough = len(self._joiners) >= self._min_replicas
        are_all_here = 0 < self._expected_replicas <= len(self._joiners)
        if are_enough and (are_all_here or now >= self._deadline):
            if refusals := backends.refuse_before_first_quorum(state):
                return refusals + self.try_start(now)
            self._why_no_donor = self._describe_missing_donor()
            if not self._why_no_donor:
                return self._start_unless_outdated(now)
        # If the groups that are needed have not come in time, the wait begins again.
        if now >= self._deadline:
            self._deadline = now + state.config.join_timeout_s
        return self._tell_why_waiting(self._why_no_donor or self._describe_shortage(), now)

    def _describe_missing_donor(self) -> str:
        """Return why no joiner's state is known to be the right one, or "" if one is."""
        hellos = [peer.hello for m in self._joiners if (peer := self._roster.of(m)) is not None]
        if all(hello.needs_initial_donor for hello in hellos):
            return _NEEDS_INITIAL_DONOR
        if self._initial_donor is None:
            return ""
        group, step = self._initial_donor
        # The initial donor may rejoin with less than it had, as when its checkpoint proved damaged.
        is_back = any(joiner.replica_id == group for joiner in self._joiners)
        if is_back or any(hello.start_step >= step for hello in hellos):
            return ""
        return _INITIAL_DONOR_IS_DOWN.format(group=group, step=step)

    @property
    def is_state_lost(self) -> bool:
        """Whether it is certain that no group holds the job's state in memory."""
        if self._state.quorums.current is None:
            return not self._may_anybody_hold_state()
        return self._state.suspicions.round is not None and self._has_every_member_lost_state()

    def groups_needed(self, absent: Collection[str]) -> list[str]:
        """Return those of the absent groups for which the joiners would wait in vain."""
        if not self.why_waiting:
            return []
        if 0 < self._expected_replicas < self._min_replicas + len(absent):
            return list(absent)
        if not self._why_no_donor:
            return []
        donor = self._initial_donor[0] if self._initial_donor is not None else GROUP_ZERO
        return [group for group in absent if group in (donor, GROUP_ZERO)]

    def _describe_shortage(self) -> str:
        """Say how many groups are here, and when the training begins."""
        here = len(self._joiners)
        begins = f"after {self._state.config.join_timeout_s:g} s"
        if not self._expected_replicas and here >= self._min_replicas:
            who = (
                f"{here} replica groups are connected"
                if here > 1
                else "one replica group is connected"
            )
            why = "more may join, because --num-replica-groups is not set"
            return f"{who}; {why}. Training begins {begins}"
        wanted = max(self._expected_replicas, self._min_replicas)
        then = "start the others, or lower min_replicas"
        if here >= self._min_replicas:
            then = f"training begins without the others {begins}"
        return f"{here} of {wanted} replica groups are connected; {then}"

    def _reset_group_counts(self) -> None:
        self._why_no_donor = ""
        self._expected_replicas = 0
        self._min_replicas = self._state.config.min_replicas

    def _are_all_groups_joiners(self) -> bool:
        """Return whether all `expected_replicas` groups are here as joiners without state."""
        newest = self._roster.of(next(reversed(self._joiners))) if self._joiners else None
        return newest is not None and 0 < newest.hello.expected_replicas <= len(self._joiners)

    def _may_anybody_hold_state(self) -> bool:
        """Return whether some group may hold training state that is not known to be outdated."""
        return bool(self._state.holders.missed) or self._state.holders.are_unknown

    def why_nothing_begins(self, now: float) -> str:
        """Return who may hold state while there is no quorum, and what to do; "" if nobody may."""
        state = self._state
        if state.quorums.current is not None or not self._may_anybody_hold_state():
            return ""
        if operator_advice.has_just_begun(state, now):
            return operator_advice.JUST_BEGUN
        if text_about_missed := operator_advice.describe_missed(state, now):
            return f"{text_about_missed}. Training will not start without them"
        if state.holders.strangers:
            return "the lighthouse is restoring its record of the job from the groups that hold its state"
        return (
            "the lighthouse's journal could not be read, so it is unknown which groups hold the "
            "job's state. Training will not start until all groups are connected. "
            f"{operator_advice.how_to_begin_anew(state.config)}"
        )

    def abandon_lost_history(self) -> list[Effect]:
        """Abandon a history if all members with its state are dead and a group waits (rule G21).

        A silent member does not count as dead, because it may still be training.
        """
        state = self._state
        # Decide only when a failure round is open and has all its answers. There must also be a
        # quorum with members to abandon.
        if (
            state.suspicions.round is None
            or state.suspicions.round.unanswered
            or state.quorums.current is None
            or not state.quorums.current.members
        ):
            return []
        if not self._has_every_member_lost_state():
            return []
        stateless = self._stateless_members()
        # Dropping the dead quorum is of use only if somebody is here to take its place. Joiners and
        # stateless members can start a new history. Or the quorum that a stranger has trained in
        # can become the current one (strangers_quorum.py).
        can_somebody_take_over = bool(self._joiners or stateless or state.holders.strangers)
        if not can_somebody_take_over:
            return []
        # Record that the members' groups hold no training state any more. Exception: a group still
        # holds state if one of its processes is a stranger.
        for member in state.quorums.known_members:
            if member.replica_id not in state.holders.strangers:
                state.holders.mark_stateless(member.replica_id)
        why = "every member that held the state is dead"
        lost = JobEvent(
            kind=EventKind.HISTORY_LOST, quorum_id=str(state.quorums.current.id), evidence=why
        )
        initial_donor = self._initial_donor
        out = self.forget_history(keep=stateless)
        self._initial_donor = initial_donor
        return [Publish(lost), *out]

    def _has_every_member_lost_state(self) -> bool:
        """Return whether each member either is alive without state, or counts as dead."""
        # The names of the joiners' groups. The loop collects them when it first needs them.
        joining_groups: OrderedSet[str] = OrderedSet()
        for member in self._state.quorums.known_members:
            cause = self._state.suspicions.suspects.get(member)
            if self._is_stateless(member) or cause in self.known_dead:
                continue
            if cause not in SIGNS_OF_DEATH:
                return False
            # The cause is LINK_CLOSED or SUPERSEDED, so the death is likely but not proven. Such a
            # member counts as dead only if a new process of its group waits to join.
            if not joining_groups:
                joining_groups = OrderedSet(joiner.replica_id for joiner in self._joiners)
            if member.replica_id not in joining_groups:
                return False
        return True

    def _stateless_members(self) -> list[MemberId]:
        return [
            member for member in self._state.quorums.known_members if self._is_stateless(member)
        ]

    def _is_stateless(self, member: MemberId) -> bool:
        """Return whether the member is known to hold no training state.

        That is known in two cases:

        - The member has told the open failure round that it has no state.
        - The member is so far only proposed for the next quorum, and still waits as a joiner.
        """
        round_ = self._state.suspicions.round
        report = round_.reports.get(member) if round_ is not None else None
        return member in self._joiners or (report is not None and not report.has_state)

    def start_new_history(self) -> list[Effect]:
        """Discard the state in memory, as the operator has asked.

        The members with state are told to exit, and those without state start a new history.
        """
        state = self._state
        stateless = self._stateless_members()
        lost = JobEvent(kind=EventKind.HISTORY_LOST, evidence="the operator starts a new history")
        out: list[Effect] = [Publish(lost)]
        holders = [m for m in state.quorums.known_members if m not in stateless]
        state.quorums.discard_state()
        out += self.forget_history(keep=stateless)
        for member in holders:
            out += self._roster.send(
                Refused(RefusalCode.JOB_ENDED, STATE_DISCARDED, member), [member]
            )
        return out

    def forget_history(self, keep: Sequence[MemberId] = ()) -> list[Effect]:
        """Drop the current quorum, so that a new history can start.

        The members in `keep` become joiners if they are connected. All other members are evicted.
        """
        state = self._state
        for member in filter(self._roster.is_connected, keep):
            state.begin_joining(member)
        for member in state.quorums.known_members:
            if member not in keep:
                state.evict(member)
        closing = self._close_links_of_the_dead()
        state.forget_history()
        self._initial_donor = None
        return [state.persist(), *closing]

    def _close_links_of_the_dead(self) -> list[Close]:
        """Close the links that are still open to members that count as dead.

        Suppose that the operator declares a member dead whose process is only paused. Later the
        process wakes up. With an open link, it would wait for a Grant that never comes. With a
        closed link, it connects again and says Hello.

        Exception: the operator may also declare a stuck member dead. That member's link stays open.
        If it were closed, the member's link thread would say Hello and offer the training state,
        which the hanging script cannot hand over.
        """
        state = self._state
        # A member that the operator has declared dead also has the cause PROCESS_EXITED.
        dead = [
            member
            for member, cause in state.suspicions.suspects.items()
            if cause is Cause.PROCESS_EXITED and member not in state.suspicions.stuck
        ]
        why = "this member was presumed dead and must reconnect"
        return [Close(link, why) for link in self._roster.links_of(dead)]

    def _start_unless_outdated(self, now: float) -> list[Effect]:
        """Start a history with the joiners that run the most common release of Everstep.

        No history starts yet in two cases:

        - A joiner's checkpoint may be outdated. The joiner loaded it, and was then kept out of the
          previous history for running another release. That history trained on, and may have saved
          newer checkpoints. So the joiner is told to start again.
        - Every joiner has a mix of releases among its own ranks or may hang, so none can be chosen.
        """
        peers = [peer for member in self._joiners if (peer := self._roster.of(member)) is not None]
        outdated = [peer.member for peer in peers if peer.may_be_outdated]
        first_members = self._choose_first_members([peer for peer in peers if not _may_hang(peer)])
        if first_members and not outdated:
            started = self._form_first_quorum(first_members)
            return started + releases.warn_kept_out(self._state, self._joiners)
        for member in outdated:
            self._state.stop_joining(member)
        self._deadline = now + self._state.config.join_timeout_s
        return list(self._roster.send(releases.STALE_CHECKPOINT, outdated))

    def _choose_first_members(self, joiners: list[Peer]) -> list[Peer]:
        """Choose the joiners that form the first quorum. A test overrides this method."""
        return releases.choose_first_members(joiners)

    def _form_first_quorum(self, peers: list[Peer]) -> list[Effect]:
        """Make these joiners the first quorum of a new history, and tell them to enter it."""
        state = self._state
        members = {peer.member: peer.address for peer in peers}
        # The members may have loaded different checkpoints. The history begins at the highest step
        # among them.
        hellos = {peer.member: peer.hello for peer in peers}
        start_step = max(hello.start_step for hello in hellos.values())
        first = state.start_history(members, start_step)
        at_start = [m for m in first.member_ids if hellos[m].start_step == start_step]
        furthest = min(at_start, key=lambda member: hellos[member].needs_initial_donor)
        self._initial_donor = (furthest.replica_id, start_step)
        # `init_sync` is an option of the scripts. With it, all members copy the training state of
        # `furthest`. Without it, each member keeps its own.
        init_sync = any(peer.hello.init_sync for peer in peers)
        for peer in peers:
            peer.holds_state = peer.member == furthest or not init_sync
        self._deadline = None
        self._why_waiting = ""
        self._is_advice_withheld = False
        # The job may later begin again with fewer groups.
        self._reset_group_counts()
        lineage = initial_lineage(state.quorums.history, start_step)
        out: list[Effect] = [state.persist()]
        source = furthest if init_sync else None
        # Switch tells the members to enter the quorum. With `base=None` it lists all the members.
        lists_and_links = self._roster.member_lists_for(first, base=None, members=first.member_ids)
        for member_list, links in lists_and_links:
            out.append(Send(Switch(first.id, member_list, lineage, source), links))
        why = f"history {state.quorums.history}, initial state from {source or 'each member'}"
        return [
            *out,
            of_quorum(EventKind.JOB_FOUNDED, first, before=None, step=start_step, evidence=why),
        ]

    def _tell_why_waiting(
        self, why: str, now: float, *, is_advice_withheld: bool = False
    ) -> list[Effect]:
        """Tell the joiners why they wait, if the reason has changed.

        The reason may change with each arrival, and telling all joiners each time would flood the
        links. So all are told at most once a second. In between, only the newest joiner is told.
        """
        if why == self._why_waiting:
            return []
        self._why_waiting = why
        self._is_advice_withheld = is_advice_withheld
        if now < self._next_broadcast_at:
            newcomer = next(reversed(self._joiners))
            return list(self._roster.send(Waiting(why), [newcomer]))
        self._next_broadcast_at = now + BROADCAST_INTERVAL_S
        return [
            *self._roster.send(Waiting(why), self._joiners),
            Log("waiting for members", {"why": why}),
        ]


def _may_hang(joiner: Peer) -> bool:
    """Return whether this joiner's script may be stuck, and would hold up a first quorum.

    A group defers its join after it has left a quorum as stuck, or after a failed join. It is safe
    to admit only if its heartbeat shows that its training thread now waits for the job.
    """
    return joiner.defers_join and joiner.heartbeat.activity is not Activity.WAITING
