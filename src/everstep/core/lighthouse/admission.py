"""Answers Hello: decides whether a process may join, come back, or must start over (rule G6 of docs/protocol.md)."""

from everstep.core.lighthouse.agents import WorkerBook
from everstep.core.lighthouse.founding import GIVEN_UP, JOB_FINISHED
from everstep.core.lighthouse.lighthouse_state import JobState, Peer, Stranger
from everstep.core.lighthouse.reconfiguration import Reconfigurer
from everstep.core.messages import (
    Cause,
    Close,
    Effect,
    Hello,
    Log,
    Refused,
    Send,
    Switch,
    Waiting,
    Welcome,
    whole,
)
from everstep.core.status.events import EventKind, of_member
from everstep.core.types import (
    NAMES_MAX,
    REPLICA_ID_CHARS_MAX,
    MemberId,
    Newest,
    Quorum,
    RefusalCode,
)

NAMELESS = "default"  # the id of a job that was given none
HEARD_S = 6.0  # who is refused asks again within two seconds
NAMED_MAX = 8
CONTENDERS_MAX = 1000


class Admission:
    """Handles every Hello that lighthouse.py receives. Changes the shared JobState."""

    def __init__(self, state: JobState, changes: Reconfigurer, workers: WorkerBook) -> None:
        self._state = state
        self._config = state.config
        self._roster = state.roster
        self._joiners = state.joiners
        self._detector = state.detector
        self._changes = changes
        self._workers = workers
        # By nonce, of processes with another one's replica_id: a word of that one from then on proves that it lives.
        self._judged_at: dict[str, float] = Newest(CONTENDERS_MAX)
        # how many groups the job has, as those say that are here; 0: nobody knows
        self._announced = 0
        self._waits_as: dict[str, MemberId] = {}  # who was last a joiner under a replica_id

    def hello(self, link: int, hello: Hello, now: float) -> list[Effect]:
        refusal, out = (
            self._why_refuse(hello, now) or self._why_another_job(hello, now),
            list[Effect](),
        )
        if refusal is None and hello.report.has_state:
            refusal, out = self._judge_stranger(hello, now)
        if refusal is not None:
            return [*out, Send(refusal, (link,)), Close(link, refusal.detail)]
        return out + self._place(link, hello, now)

    def _place(self, link: int, hello: Hello, now: float) -> list[Effect]:
        other = self._roster.groups.get(hello.report.member.replica_id)
        if other is None or other.link is None or other.link == link:
            return self._admit(link, hello, now)
        is_same = other.hello.nonce == hello.nonce
        # else it was given up, and not heard of since
        if not is_same and self._detector.is_watched(other.member):
            return self._contend(link, hello, other, now)
        stale, why = (
            other.link,
            "the member connected anew" if is_same else "silent; superseded by a newer process",
        )
        self._roster.disconnect(stale)
        return [Close(stale, why), *self._admit(link, hello, now)]

    def _why_refuse(self, hello: Hello, now: float) -> Refused | None:
        report, state = hello.report, self._state
        name = report.member.replica_id
        if not name or len(name) > REPLICA_ID_CHARS_MAX:
            return Refused(
                RefusalCode.BAD_CONFIG,
                f"replica_id must have 1 to {REPLICA_ID_CHARS_MAX} characters",
            )
        if 0 < hello.expected_replicas < max(hello.min_replicas, self._config.min_replicas):
            wanted = max(hello.min_replicas, self._config.min_replicas)
            detail = f"min_replicas is {wanted} but the job has only {hello.expected_replicas} replica groups"
            return Refused(
                RefusalCode.BAD_CONFIG,
                f"{detail}: lower --min-replicas or raise NUM_REPLICA_GROUPS",
            )
        is_known = hello.lighthouse == state.lighthouse
        if (
            report.has_state
            and state.current is None
            and (state.gives_up or (state.ended and is_known))
        ):
            # A process that went on under a new incarnation would found the next history with stale weights.
            why = GIVEN_UP if state.gives_up else "the job ended while this group was away"
            return Refused(RefusalCode.JOB_ENDED, why)
        has_new_job = bool(self._joiners)  # others have begun anew: it trains with them
        is_after_the_end = state.ended and not report.has_state and not has_new_job
        if is_after_the_end and self._workers.is_too_late(name, hello.nonce, hello.workers, now):
            return JOB_FINISHED
        return None

    def _why_another_job(self, hello: Hello, now: float) -> Refused | None:
        """Keeps two jobs without a name apart: the second would take over the weights of the first.

        A job with a name of its own may grow, and a new group may come before an old one leaves.
        """
        if self._config.job_id != NAMELESS or hello.report.has_state:
            return None
        groups, name = self._roster.groups, hello.report.member.replica_id
        self._announced = max(hello.expected_replicas, self._announced if groups else 0)
        # one that may be dead already makes room
        since = now - 2 * self._config.heartbeat_interval_s
        others = (
            peer for group, peer in groups.items() if group != name and peer.heard_at >= since
        )
        here = (
            peer for peer in others if not peer.leaving and peer.member not in self._state.leaving
        )
        first = next(here, None)
        if first is None:
            return None
        if hello.script and first.hello.script and hello.script != first.hello.script:
            why = f"{name} runs {hello.script}, {first.member.replica_id} {first.hello.script}"
            return _of_another_job(why, "give all of them one name")
        if name in groups or not 0 < self._announced <= len(groups):
            return None
        names = [first.member.replica_id, *(peer.member.replica_id for peer in here)]
        if len(names) < self._announced:
            return None
        why = f"it has its {self._announced} replica groups ({', '.join(names[:NAMES_MAX])}), and {name} is one more"
        return _of_another_job(why, "raise NUM_REPLICA_GROUPS")

    def _contend(self, link: int, hello: Hello, other: Peer, now: float) -> list[Effect]:
        """Another live process has this replica_id, or a dead one whose socket a forked child keeps open.

        This one asks again until the other is heard of, or has been silent for long enough.
        """
        name = other.member.replica_id
        if hello.nonce not in self._judged_at:
            self._judged_at[hello.nonce] = now + 2 * self._config.heartbeat_interval_s
        if other.heard_at >= self._judged_at[hello.nonce]:
            detail = (
                f"replica_id {name} is in use by another live process of job {self._config.job_id!r}; give each group "
                "its own REPLICA_GROUP_ID, and each job its own EVERSTEP_JOB_ID, or stop the other process"
            )
            return [
                Send(Refused(RefusalCode.REPLICA_ID_TAKEN, detail), (link,)),
                Close(link, detail),
            ]
        why = f"replica_id {name} is connected from another process; checking that it lives"
        return [Send(Waiting(why), (link,)), Close(link, why)]

    def _admit(self, link: int, hello: Hello, now: float) -> list[Effect]:
        if ended := self._workers.why_ended(hello.workers):
            return [Close(link, f"the process has ended: {ended}")]
        self._workers.came(hello.workers)
        out: list[Effect] = []
        member = hello.report.member
        is_fresh = member.incarnation == 0 or hello.lighthouse != self._state.lighthouse
        if is_fresh:
            member = MemberId(member.replica_id, self._state.new_incarnation(out))
        peer = Peer(member, hello, link, heard_at=now)
        renamed = self._roster.on(link)
        if renamed is not None:
            self._roster.forget(renamed.member)
            self._detector.forget(renamed.member)
            peer.heartbeat = renamed.heartbeat
        self._roster.add(peer)
        self._detector.watch(member, now)
        self._state.may_return_until.pop(member, None)
        interval_s, min_replicas = self._config.heartbeat_interval_s, self._config.min_replicas
        out.append(Send(Welcome(member, self._state.lighthouse, interval_s, min_replicas), (link,)))
        self._expect_less_of(hello.gone, now)
        quorum_id = hello.report.quorum_id
        if hello.report.has_state and quorum_id is not None:
            current = self._state.current
            if quorum_id in self._state.proposals or (
                current is not None and quorum_id == current.id
            ):
                peer.known[quorum_id] = None
            out += self._hello_with_state(peer, now)
        else:
            # a new process: the one with the state is gone
            self._state.strangers.pop(member.replica_id, None)
            out += self._hello_without_state(peer, now)
        for older in list(self._state.known_as(member.replica_id)):
            if older.incarnation < member.incarnation:
                self._detector.forget(older)
                out += self._changes.suspect(older, Cause.SUPERSEDED, f"{member} started", now)
        return out + self._changes.propose(now)

    def _expect_less_of(self, gone: tuple[MemberId, ...], now: float) -> None:
        """Wait only briefly for members that the newcomer reports as failed.

        The lighthouse died while it handled their failure, so they will hardly connect again.
        """
        waited_for, until = self._state.may_return_until, now + self._config.gone_return_timeout_s
        for member in gone:
            if waited_for.get(member, 0.0) > until:
                waited_for[member] = until
                self._detector.watch(member, until - self._config.heartbeat_timeout_s)

    def _hello_with_state(self, peer: Peer, now: float) -> list[Effect]:
        state, report, member = self._state, peer.hello.report, peer.member
        is_known = member in state.known_members
        if not is_known or (
            member in state.suspects and not (state.is_current(member) and state.round is not None)
        ):
            return self._evict_on_hello(peer)
        out: list[Effect] = self._changes.clear(member, "it connected again")
        assert report.quorum_id is not None
        learned = self._changes.learn(report.quorum_id, out)
        assert state.current is not None
        if not state.is_current(member):
            return out  # the learned quorum is one without it; it was told
        if state.round is not None:
            out += (
                self._changes.restate_round(now) if learned else self._changes.notice_again(member)
            )
        elif report.is_unsettled or report.quorum_id != state.current.id or state.dead():
            out += self._changes.open_round(
                state.dead(), Cause.OUT_OF_STEP, f"{member} reconnected out of step", now
            )
        elif learned:
            out += self._changes.switch_joiners()
        else:
            out += self._changes.resend_proposal(member)
        return out

    def _hello_without_state(self, peer: Peer, now: float) -> list[Effect]:
        state, member = self._state, peer.member
        if member in state.suspects or state.is_evicted(member):
            return self._evict_on_hello(peer)
        if state.is_current(member):
            assert state.current is not None
            if state.round is not None:
                return list(self._changes.notice_again(member))
            if state.is_founding:
                # Who was told to found it is not known for certain: the answers tell whether anybody did.
                return self._changes.open_round(
                    (), Cause.OUT_OF_STEP, f"{member} holds no state yet", now
                )
            switch = Send(
                Switch(state.current.id, whole(state.current)), self._roster.links_of([member])
            )
            peer.known[state.current.id] = None
            return [switch, *self._changes.resend_proposal(member)]
        older = self._waits_as.get(member.replica_id)
        if older is not None:
            self._joiners.pop(older, None)
        self._waits_as[member.replica_id] = member
        self._joiners[member] = None
        out: list[Effect] = [of_member(EventKind.MEMBER_WAITING, member)]
        if state.round is not None and state.round.reported_why:
            out += self._roster.send(Waiting(state.round.reported_why), [member])
        pause = state.paths.pause_of(member.replica_id)
        return (
            [*out, *self._roster.send(Waiting(pause.why), [member])] if pause is not None else out
        )

    def _evict_on_hello(self, peer: Peer) -> list[Effect]:
        detail = f"{peer.member} was left out of the quorum while it was away; it recovers and joins again"
        evicted = of_member(
            EventKind.MEMBER_EVICTED, peer.member, quorum=self._state.current, evidence=detail
        )
        return [*self._changes.tell_evicted(peer.member, detail), evicted]

    # ---- strangers

    def _judge_stranger(self, hello: Hello, now: float) -> tuple[Refused | None, list[Effect]]:
        """A member with state that this lighthouse may not know: its journal is lost, damaged or too old.

        Such members keep training in their own quorum, and keep asking. Nobody is evicted, and no other history begins
        meanwhile. The lighthouse takes their quorum over when every member of it is here or certainly gone. A majority
        is not enough: a missing member may have gone on alone and committed a step. An executable model of the protocol
        has checked these rules with journals of any age. Returns no refusal when the member is known, or when its
        quorum was taken over just now.
        """
        state, report = self._state, hello.report
        newest = max(filter(None, (report.quorum_id, report.newest)), default=state.newest)
        is_old = hello.lighthouse == state.lighthouse and newest > state.newest
        if hello.lighthouse == state.lighthouse and not is_old and state.forgotten is None:
            return None, []
        out: list[Effect] = []
        if is_old and state.current is not None:
            out += self._forget_journal(
                f"{report.member} knows quorum {newest}, the journal ends at {state.newest}"
            )
        name = report.member.replica_id
        if name not in state.strangers:
            fields: dict[str, object] = {
                "group": name,
                "step": report.step,
                "quorum": str(report.quorum_id),
            }
            out.append(Log("stranger refused", fields | {"its_lighthouse": hello.lighthouse}))
        state.strangers[name] = Stranger(hello, now)
        quorum, why = self._quorum_to_take_over(now)
        if quorum is None:
            detail = (
                f"{name} holds state that this lighthouse's journal does not know. "
                f"It trains on, and asks again. {why}"
            )
            return Refused(RefusalCode.STRANGER, detail), out
        return None, out + self._take_over(quorum, now)

    def _forget_journal(self, why: str) -> list[Effect]:
        """Stop believing an outdated journal. Acting on it would evict healthy members."""
        state = self._state
        state.forgotten = {member.replica_id: None for member in state.known_members}
        out: list[Effect] = [Log("journal is out of date", {"why": why})]
        for peer in list(self._roster.peers()):
            if peer.link is not None:
                out.append(
                    Close(peer.link, "the lighthouse's journal is out of date: say Hello again")
                )
            self._detector.forget(peer.member)
            self._roster.forget(peer.member)
        for member in state.known_members:
            self._detector.forget(member)
        self._joiners.clear()
        state.forget_quorums()
        state.history = ""
        return [state.persist(), *out]

    def _quorum_to_take_over(self, now: float) -> tuple[Quorum | None, str]:
        """The newest quorum of the unknown members if it is complete, else None and the reason to wait."""
        state = self._state
        if state.current is not None and any(
            m not in state.may_return_until for m in state.current.member_ids
        ):
            command = f"everstep new-history --job {state.config.job_id}"
            return (
                None,
                f"The lighthouse serves members of another history; if that is over, `{command}` gives it up.",
            )
        here = {
            s.hello.report.member: s for s in state.strangers.values() if now < s.heard_at + HEARD_S
        }
        newest = max(
            (s.hello.report.quorum_id for s in here.values() if s.hello.report.quorum_id),
            default=None,
        )
        if newest is None:
            return None, "It does not say which quorum it was in."
        lists = (s.hello.quorum for s in here.values())
        quorum = next((q for q in lists if q is not None and q.id == newest), None)
        if quorum is None:
            return None, f"The lighthouse has yet to learn who is in its quorum {newest}."
        # for certain: replaced, or the operator says so
        gone = {*self._roster.groups, *state.given_up}
        missing = [
            m.replica_id for m in quorum.member_ids if m not in here and m.replica_id not in gone
        ]
        if not missing:
            return quorum, ""
        names = ", ".join(missing[:NAMED_MAX])
        return None, (
            f"The lighthouse takes the job over when every member of quorum {newest} is here; missing: {names}. If one "
            f"of them is gone for good: `everstep drain GROUP --job {state.config.job_id}`"
        )

    def _take_over(self, quorum: Quorum, now: float) -> list[Effect]:
        state = self._state
        strangers = [stranger.hello for stranger in state.strangers.values()]
        holder = next(h for h in strangers if h.report.quorum_id == quorum.id)
        assert holder.report.lineage is not None
        ids = [i for h in strangers for i in (h.report.quorum_id, h.report.newest) if i is not None]
        incarnations = [
            m.incarnation for m in (*quorum.member_ids, *(h.report.member for h in strangers))
        ]
        state.take_over(
            quorum, holder.lighthouse, holder.report.lineage.history, max(ids), max(incarnations)
        )
        for member in quorum.member_ids:
            state.may_return_until[member] = now + state.config.return_timeout_s
            self._detector.watch(
                member, now + state.config.return_timeout_s - state.config.heartbeat_timeout_s
            )
        out: list[Effect] = [state.persist()]
        # its incarnation may have been another's in what was forgotten
        for joiner in list(self._joiners):
            del self._joiners[joiner]
            out += self._changes.tell_evicted(
                joiner, "the lighthouse has taken over a job that was running"
            )
        fields: dict[str, object] = {"quorum": str(quorum.id), "members": len(quorum.members)}
        return [
            *out,
            Log("job taken over", fields | {"history": state.history, "epoch": state.epoch}),
        ]


def _of_another_job(why: str, to_join: str) -> Refused:
    detail = (
        f"the job here has no name, and {why}. If that is another job, give it a name: EVERSTEP_JOB_ID, or `everstep "
        f"run --rdzv-id`. If it is to join this one, {to_join}"
    )
    return Refused(RefusalCode.BAD_CONFIG, detail)
