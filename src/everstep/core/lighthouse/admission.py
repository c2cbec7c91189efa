"""Decides whether a process that connects to the lighthouse may join, rejoin, or must start over.

Hello introduces a replica group on a link (a connection), and comes from its rank 0. A
process without state becomes a joiner, which waits to enter the quorum. A member that reconnects
keeps its place, unless it was evicted meanwhile. This is rule G14 of docs/internals/protocol.md.

A Hello passes three checks, in this order: that its settings fit the job, that its state may be
admitted (strangers.py), and that no other live process uses its replica_id.
"""

from everstep.core.events import EventKind, of_member
from everstep.core.lighthouse.failures.failure_rounds import FailureRounds
from everstep.core.lighthouse.membership.history_start import JOB_FINISHED
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.split_brain.strangers import Strangers
from everstep.core.lighthouse.state import backends, releases
from everstep.core.lighthouse.state.eviction import evict_without_event
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.lighthouse.state.suspects import clear_suspicion
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import (
    Close,
    Effect,
    Hello,
    Refused,
    Send,
    Switch,
    Waiting,
    Welcome,
    full_list,
)
from everstep.core.types import (
    REPLICA_ID_CHARS_MAX,
    BoundedDict,
    Cause,
    MemberId,
    RefusalCode,
)

# The id of a job that the user has not named.
DEFAULT_JOB_ID = "default"
# A quorum's id is a pair (epoch, sequence number). This *epoch* has nothing to do with training: it
# keeps a new lighthouse from reusing ids, and only grows. A restarted lighthouse takes a higher
# epoch, which it derives from its clock. The lighthouse also raises its epoch when a Hello names a
# higher id than the lighthouse has issued. It then takes the Hello's epoch plus 1
# (`Strangers.check`).
#
# This is the highest epoch that a Hello may name. A vote carries a quorum id as one signed 64-bit
# number, which leaves 31 bits for the epoch. The Hello's epoch plus 1 must still fit into them.
EPOCH_MAX = (1 << 31) - 2
# A *contender* is a process that claims the replica_id of a connected process. At most this many
# contenders are remembered.
CONTENDERS_MAX = 1000


class Admission:
    """Handles every Hello that lighthouse.py receives. Changes the shared JobState."""

    def __init__(
        self,
        state: JobState,
        rounds: FailureRounds,
        proposer: Proposer,
        workers: WorkerRegistry,
        strangers: Strangers,
    ) -> None:
        self._strangers = strangers
        self._state = state
        self._config = state.config
        self._roster = state.roster
        self._joiners = state.joiners
        self._detector = state.detector
        self._rounds = rounds
        self._proposer = proposer
        self._workers = workers
        # A contender is refused once the connected process proves to be alive, by sending a
        # message. For each contender, this is the time from which a message counts as that proof.
        # The key is the contender's nonce.
        self._proof_of_life_after: dict[str, float] = BoundedDict(CONTENDERS_MAX)
        # For each replica_id, this is the incarnation that became a joiner last.
        self._last_joiner_of: dict[str, MemberId] = {}

    def hello(self, link: int, hello: Hello, now: float) -> list[Effect]:
        """Refuse the process, or welcome it as a member or as a joiner."""
        newest_quorum_id = hello.report.newest
        ids = (hello.report.quorum_id, newest_quorum_id, hello.round)
        if any(known is not None and known.epoch > EPOCH_MAX for known in ids):
            return [Close(link, f"the Hello names an epoch above the maximum of {EPOCH_MAX}")]
        refusal = self._refusal(hello, now) or self._refusal_of_other_job(hello, now)
        if refusal is not None:
            return _refuse(link, refusal)
        refusal, out = self._strangers.check(hello, now)
        if refusal is not None:
            # If a Grant has evicted this process, its agent may have an order to kill it. That
            # is no longer needed, since the refusal tells the process what to do.
            self._workers.cancel_kill(hello.workers)
            return out + _refuse(link, refusal)
        # The warning must count the job's groups before `_place` adds this one.
        warning = self._warn_if_one_more(link, hello)
        return out + self._place(link, hello, now) + warning

    def forget_group(self, group: str) -> None:
        """Forget the group's last joiner, unless that still waits."""
        if self._last_joiner_of.get(group) not in self._joiners:
            self._last_joiner_of.pop(group, None)

    def _place(self, link: int, hello: Hello, now: float) -> list[Effect]:
        """Admit the process, unless another live process is connected under its replica_id."""
        other = self._roster.groups.get(hello.report.member.replica_id)
        if other is None or other.link is None or other.link == link:
            return self._admit(link, hello, now)
        # `other` has the same replica_id on another link. With the same nonce, it is this very
        # process, whose old link has not been seen to close yet.
        is_same = other.hello.nonce == hello.nonce
        # If `other` is a different process, it keeps its link while the failure detector watches
        # it. The detector stops watching a process that has been silent for the whole timeout.
        if not is_same and self._detector.is_watched(other.member):
            return self._answer_contender(link, hello, other, now)
        stale = other.link
        why = (
            "the member connected again"
            if is_same
            else "unresponsive; superseded by a newer process"
        )
        self._roster.disconnect(stale)
        return [Close(stale, why), *self._admit(link, hello, now)]

    def _refusal(self, hello: Hello, now: float) -> Refused | None:
        """Return the refusal of a process whose settings are wrong, or that comes too late."""
        report = hello.report
        state = self._state
        name = report.member.replica_id
        if not name or len(name) > REPLICA_ID_CHARS_MAX:
            return Refused(
                RefusalCode.BAD_CONFIG,
                f"replica_id must have 1 to {REPLICA_ID_CHARS_MAX} characters",
            )
        min_replicas = max(hello.min_replicas, self._config.min_replicas)
        if 0 < hello.expected_replicas < min_replicas:
            detail = (
                f"min_replicas is {min_replicas} but the job has only {hello.expected_replicas} "
                "replica groups: lower --min-replicas or raise NUM_REPLICA_GROUPS"
            )
            return Refused(RefusalCode.BAD_CONFIG, detail)
        # Only a process without state can be too late, and only once the job has ended.
        if not state.quorums.ended or report.has_state:
            return None
        # The job has ended. If joiners wait already, a new run is starting, and this process
        # belongs to that run.
        if self._joiners:
            return None
        # A late restart from the finished run must not begin the job again.
        if self._workers.is_too_late(name, hello.nonce, hello.workers, now):
            return JOB_FINISHED
        return None

    def _refusal_of_other_job(self, hello: Hello, now: float) -> Refused | None:
        """Refuse a process that evidently belongs to another job, if neither job has a name.

        All jobs without a name share DEFAULT_JOB_ID. So a second such job would join the first, and
        take over its weights. Only a different script name shows that a process belongs to another
        job. The number of groups does not, since any job may get more groups than it announced.
        """
        if self._config.job_id != DEFAULT_JOB_ID or hello.report.has_state:
            return None
        groups = self._roster.groups
        name = hello.report.member.replica_id
        # A peer that has been silent for two heartbeats may be dead, and keeps nobody out.
        since = now - 2 * self._config.heartbeat_interval_s
        live_others = (
            peer for group, peer in groups.items() if group != name and peer.last_seen_at >= since
        )
        staying = (
            peer
            for peer in live_others
            if not peer.has_said_goodbye and peer.member not in self._state.leaving
        )
        other = next(staying, None)
        if other is None or not hello.script or other.hello.script in ("", hello.script):
            return None
        detail = (
            f"the job here has no name, and {name} runs {hello.script}, "
            f"{other.member.replica_id} runs {other.hello.script}. "
            "If these are two jobs, name the new one with EVERSTEP_JOB_ID or "
            "`everstep run --rdzv-id`. If they are one job, give all its groups the same job name"
        )
        return Refused(RefusalCode.BAD_CONFIG, detail)

    def _warn_if_one_more(self, link: int, hello: Hello) -> list[Effect]:
        """Warn a group that joins a nameless job which already has all its announced groups.

        A job may grow, but the newcomer may just as well belong to another nameless job.
        """
        groups = self._roster.groups
        name = hello.report.member.replica_id
        is_one_more = name not in groups and 0 < hello.expected_replicas <= len(groups)
        if self._config.job_id != DEFAULT_JOB_ID or hello.report.has_state or not is_one_more:
            return []
        why = (
            f"the job here has no name, and already has all its expected groups; {name} joins it "
            "as one more group, and copies its weights. If this group belongs to another job, "
            "stop that job and name it with EVERSTEP_JOB_ID or `everstep run --rdzv-id`"
        )
        return [Send(Waiting(why, is_warning=True), (link,))]

    def _answer_contender(self, link: int, hello: Hello, other: Peer, now: float) -> list[Effect]:
        """Answer a process whose replica_id is connected on another link.

        The other process may be alive, or it may be dead while a forked child keeps its socket
        open. Until that is known, the contender's link is closed, and the contender reconnects. If
        the other process sends a message, the contender is refused. If the other process times
        out, `_place` admits the contender.
        """
        name = other.member.replica_id
        if hello.nonce not in self._proof_of_life_after:
            # Only a message that arrives two heartbeats from now, or later, proves life. An earlier
            # one may have been sent just before the other process died.
            self._proof_of_life_after[hello.nonce] = now + 2 * self._config.heartbeat_interval_s
        if other.last_seen_at >= self._proof_of_life_after[hello.nonce]:
            detail = (
                f"replica_id {name} is in use by another live process of job "
                f"{self._config.job_id!r}; give each group its own REPLICA_GROUP_ID, "
                "and each job its own EVERSTEP_JOB_ID, or stop the other process"
            )
            return [
                Send(Refused(RefusalCode.REPLICA_ID_TAKEN, detail), (link,)),
                Close(link, detail),
            ]
        why = f"replica_id {name} is connected from another process; checking whether that process is alive"
        return [Send(Waiting(why), (link,)), Close(link, why)]

    def _admit(self, link: int, hello: Hello, now: float) -> list[Effect]:
        """Welcome the process, give it its place, and suspect older incarnations of its group."""
        # An agent's report that one of the group's workers has ended may arrive before this Hello.
        if ended := self._workers.why_ended(hello.workers):
            return [Close(link, f"the process has ended: {ended}")]
        # A Grant may have evicted this process, and ordered its agent to kill it. That order is
        # cancelled, since the process evidently answers.
        self._workers.cancel_kill(hello.workers)
        out: list[Effect] = []
        member = hello.report.member
        is_new_process = member.incarnation == 0
        # A new process gets an incarnation. So does a process that has one from another lighthouse,
        # because this lighthouse may have given the same number to somebody else.
        if is_new_process or hello.record_id != self._state.quorums.record_id:
            member = MemberId(member.replica_id, self._state.new_incarnation(out))
        peer = self._add_peer(member, link, hello, now)
        self._state.note_back(member)
        welcome = Welcome(
            member=member,
            record_id=self._state.quorums.record_id,
            heartbeat_interval_s=self._config.heartbeat_interval_s,
            min_replicas=self._config.min_replicas,
            gaps=self._state.quorums.gaps,
        )
        out.append(Send(welcome, (link,)))
        self._shorten_wait_for(hello.suspected_dead, now)
        quorum_id = hello.report.quorum_id
        if hello.report.has_state and quorum_id is not None:
            current = self._state.quorums.current
            is_current = current is not None and quorum_id == current.id
            if is_current or quorum_id in self._state.quorums.proposals:
                # The process has this quorum's member list, so it can be sent just the changes.
                peer.known_lists.add(quorum_id)
            out += self._hello_with_state(peer, now)
        else:
            out += self._hello_without_state(peer, now)
        out += self._suspect_older_incarnations(member, now)
        out += self._compare_with_members(member)
        return out + self._proposer.propose(now)

    def _add_peer(self, member: MemberId, link: int, hello: Hello, now: float) -> Peer:
        """Enter the process in the roster, and have the failure detector watch it."""
        peer = Peer(member, hello, link, last_seen_at=now, holds_state=hello.report.has_state)
        peer.defers_join = hello.report.defers_join
        # After an eviction, a process says Hello again on the same link, under a new incarnation.
        # The entry of its evicted incarnation is then still on that link, and is replaced.
        former_self = self._roster.on(link)
        if former_self is not None:
            self._roster.forget(former_self.member)
            self._detector.forget(former_self.member)
            peer.heartbeat = former_self.heartbeat
        self._roster.add(peer)
        self._detector.watch(member, now)
        return peer

    def _suspect_older_incarnations(self, member: MemberId, now: float) -> list[Effect]:
        out: list[Effect] = []
        for older in list(self._state.quorums.known_as(member.replica_id)):
            if older.incarnation < member.incarnation:
                self._detector.forget(older)
                out += self._rounds.suspect(older, Cause.SUPERSEDED, f"{member} started", now)
        return out

    def _compare_with_members(self, sender: MemberId) -> list[Effect]:
        """After a Hello, warn the joiners with another release, and refuse another backend."""
        # A member's Hello may be the first to show what the job runs, so check all joiners then.
        joiners = [sender] if sender in self._joiners else list(self._joiners)
        warnings = releases.warn_kept_out(self._state, joiners)
        return warnings + backends.refuse_joiners(self._state, joiners)

    def _shorten_wait_for(self, suspected_dead: tuple[MemberId, ...], now: float) -> None:
        """Wait only briefly for the members that a Hello reports as failed.

        A lighthouse that has just started waits `reconnect_timeout_s` for each member in its
        journal. But a member that the others saw fail before that start is unlikely to reconnect.
        """
        waited_for = self._state.reconnect_deadlines
        until = now + self._config.suspect_reconnect_timeout_s
        for member in suspected_dead:
            if waited_for.get(member, 0.0) > until:
                self._state.expect_back(member, until)

    def _hello_with_state(self, peer: Peer, now: float) -> list[Effect]:
        """Take back a member that has connected again, or evict it if a Grant has excluded it."""
        state = self._state
        report = peer.hello.report
        member = peer.member
        assert report.quorum_id is not None
        out: list[Effect] = []
        # This member may already train in a quorum that the journal lists only as a proposal. That
        # quorum then becomes the current one.
        has_quorum_changed = self._proposer.note_adoption(report.quorum_id, out)
        assert state.quorums.current is not None
        if not state.quorums.is_current(member):
            return self._evict_on_hello(peer)
        out += self._rounds.await_others_after_outage(member, now, has_new_link=True)
        out += clear_suspicion(self._state, member, "it connected again")
        # Bring the member up to date with what has happened while its link was down.
        if state.suspicions.round is not None and peer.hello.round > state.suspicions.round.id:
            # The member has answered a round with a higher id than the open round's, and would
            # ignore the open round. This can happen if the previous lighthouse's clock was ahead,
            # which made its epoch higher. Open a new round. The new id is high enough, since
            # `Strangers.check` has already raised the epoch for this Hello.
            why = f"{member} knows round {peer.hello.round}"
            out += self._rounds.open_round(state.current_suspects(), Cause.OUT_OF_STEP, why, now)
        elif state.suspicions.round is not None:
            if has_quorum_changed:
                # The open round must now ask the members of the new quorum.
                out += self._rounds.restate_round(now)
            else:
                out += self._rounds.notice_again(member)
        elif (
            # An unsettled member cannot train: a collective has failed, it awaits a round's
            # decision, or it has not finished entering its quorum.
            report.is_unsettled
            or report.quorum_id != state.quorums.current.id
            or state.current_suspects()
        ):
            out += self._rounds.open_round(
                state.current_suspects(),
                Cause.OUT_OF_STEP,
                f"{member} reconnected at a different step",
                now,
            )
        elif has_quorum_changed:
            # The adopted proposal may have added joiners, which have not been told to enter yet.
            out += self._proposer.switch_joiners()
        else:
            out += self._proposer.resend_proposal(member)
        return out

    def _hello_without_state(self, peer: Peer, now: float) -> list[Effect]:
        """Evict the process if it is a suspect or was evicted. Else it is a member or a joiner."""
        state = self._state
        member = peer.member
        if member in state.suspicions.suspects or state.is_evicted(member):
            return self._evict_on_hello(peer)
        if state.quorums.is_current(member):
            return self._take_back_member_without_state(peer, now)
        return self._add_joiner(member)

    def _take_back_member_without_state(self, peer: Peer, now: float) -> list[Effect]:
        """Answer a process that is in the quorum already, but holds no state.

        It may have missed the Notice that opens a round, or the Switch that tells it to enter the
        quorum.
        """
        state = self._state
        member = peer.member
        assert state.quorums.current is not None
        if state.suspicions.round is not None:
            return list(self._rounds.notice_again(member))
        if state.quorums.is_first_quorum:
            # In a history's first quorum, all copy the initial state of one member, the initial
            # donor. If `member` is the initial donor and has missed its Switch, nobody holds the
            # state. The answers to a round show whether anybody does.
            why = f"{member} holds no state yet"
            return self._rounds.open_round(victims=(), cause=Cause.OUT_OF_STEP, detail=why, now=now)
        switch = Send(
            Switch(state.quorums.current.id, full_list(state.quorums.current)),
            self._roster.links_of([member]),
        )
        # The process gets this quorum's member list with the Switch.
        peer.known_lists.add(state.quorums.current.id)
        return [switch, *self._proposer.resend_proposal(member)]

    def _add_joiner(self, member: MemberId) -> list[Effect]:
        state = self._state
        # A group has at most one joiner, so this process replaces an earlier one.
        older = self._last_joiner_of.get(member.replica_id)
        if older is not None:
            state.stop_joining(older)
        self._last_joiner_of[member.replica_id] = member
        state.begin_joining(member)
        # The lighthouse may be waiting for this group, in case it holds state. That wait ends,
        # since the group's present process has none.
        state.holders.mark_stateless(member.replica_id)
        out: list[Effect] = [of_member(EventKind.MEMBER_WAITING, member)]
        if state.suspicions.round is not None and state.suspicions.round.why_undecided:
            out += self._roster.send(Waiting(state.suspicions.round.why_undecided), [member])
        # If the group is being kept out because it could not reach another member, tell it so.
        pause = state.paths.pause_of(member.replica_id)
        if pause is not None:
            out += self._roster.send(Waiting(pause.why), [member])
        return out

    def _evict_on_hello(self, peer: Peer) -> list[Effect]:
        detail = (
            f"{peer.member} was evicted from the quorum while it was disconnected; it will "
            "recover and rejoin"
        )
        evicted = of_member(
            EventKind.MEMBER_EVICTED,
            peer.member,
            quorum=self._state.quorums.current,
            evidence=detail,
        )
        return [*evict_without_event(self._state, peer.member, detail), evicted]


def _refuse(link: int, refusal: Refused) -> list[Effect]:
    if refusal.code is RefusalCode.EVICTED:
        # The link stays open, since the process says Hello again on it.
        return [Send(refusal, (link,))]
    return [Send(refusal, (link,)), Close(link, refusal.detail)]
