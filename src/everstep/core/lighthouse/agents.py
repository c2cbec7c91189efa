"""Handles what agents report about members' processes, and what the lighthouse asks of agents.

An agent starts the workers of its node, and helps the lighthouse in four ways:

- It reports that a worker has ended. That is certain, and opens a failure round at once.
- When a member is silent on an open link, its agent is asked to *vouch* that the process lives. A
  running process is not dead, however long it is silent: a C call may hold the GIL. progress.py
  decides whether it is stuck. A process that a signal has stopped is suspected at once. If the
  agent does not answer either, the member is suspected for its silence.
- When the others go on without a silent or stuck member, the agent kills the member's processes.
  That is called *fencing*.
- After each failure, every agent logs one line from the lighthouse. The line says what happened to
  the failed group, and how the others went on.

Agents speak of workers by name, and a name identifies one start of one process. A member's first
message, Hello, lists the names of all its ranks. That is how a worker is traced to its member.
"""

import collections
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec

from everstep.core.lighthouse.lighthouse_state import JobState, Peer
from everstep.core.lighthouse.reconfiguration import Reconfigurer
from everstep.core.messages import (
    SCRIPT_ACTIVITIES,
    Activity,
    Cause,
    Close,
    Effect,
    Heartbeat,
    Log,
    Publish,
    SendToNodes,
)
from everstep.core.rendezvous.node_messages import (
    Fence,
    FromAgent,
    Incident,
    Vouched,
    VouchFor,
    WorkerEnded,
    WorkersFailed,
    WorkersRunning,
)
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import BoundedDict, BoundedSet, MemberId, OrderedSet

# The maximum number of workers of one agent.
WORKERS_MAX = 1024
NAME_CHARS_MAX = 200
# The maximum size of each table of past workers, agents and groups in the WorkerBook.
KEPT_MAX = 10_000
DETAIL_CHARS_MAX = 200
# A group that was missing at the job's end may be refused for this long (see `is_too_late`).
LATE_RESTART_S = 600.0
# These are the states of a process, as /proc writes them: running, sleeping, or waiting for I/O.
ALIVE_STATES = ("R", "S", "D")
# T means stopped by a signal. The state t, stopped by a debugger, counts as no answer.
STOPPED_STATES = ("T",)
# The process does not exist (""), is a zombie, or is dead.
GONE_STATES = ("", "Z", "X", "x")
TEXT_CHARS_MAX = 1000
LAST_WORDS_CHARS_MAX = 4000
NOBODY_LEFT = "no other group is left, so the job goes on from its newest checkpoint"
# At most this many reports of failures wait for the decision of a round.
PENDING_FAILURES_MAX = 100
# Members that are left out for these causes are not killed. They end by themselves, or come back.
NOT_FENCED = (Cause.LEFT, Cause.BROKEN_PATH, Cause.WARMING_UP)


def worker_name(token: str, pid: int) -> str:
    """Return the name by which the agent and the member's Hello refer to a worker.

    The agent gives `token` to the worker in its environment. A child process inherits it but has
    another pid, and so is not taken for the worker.
    """
    return f"{token}:{pid}"


class WorkerBook:
    """Records which agent runs which worker, which workers have ended, and which must be killed.

    Its size is bounded. `Agents` writes it, and `Admission` reads it when a member says Hello.
    """

    def __init__(self) -> None:
        # For each worker, this is the link of the agent that runs it.
        self.agent_of: dict[str, int] = {}
        # For each agent's link, these are the workers that it runs.
        self.workers_of: dict[int, tuple[str, ...]] = {}
        # The workers that have ended, each with the cause. This includes workers that no Hello has
        # named, because their Hello may still be on the way.
        self._ended: dict[str, str] = BoundedDict(KEPT_MAX)
        # For each worker that must be killed, the history that went on without it.
        self._to_kill: dict[str, str] = BoundedDict(KEPT_MAX)

        # The fields from here to `_late_restart_deadline` serve `is_too_late`. A *run* is one
        # launch of the job, with all restarts of its groups.

        # The groups that finished the job, and the links of the agents that were connected then.
        # Their run outlasts the job's end: it is over only when the last of those agents has gone.
        self._finishers: frozenset[str] = frozenset()
        self._agents_at_finish: frozenset[int] = frozenset()
        # The links of agents that connected after the job's end, but before that run was over.
        self._late_agents: BoundedSet[int] = BoundedSet(KEPT_MAX)
        # The groups that a Grant has left out at some time during the present run.
        self.left_out: BoundedSet[str] = BoundedSet(KEPT_MAX)
        # The keys are the groups that the job finished without. Each value is the nonce (the id) of
        # the group's first process to connect without an agent, or "" while there is none.
        self._absent_at_finish: dict[str, str] = {}
        self._late_restart_deadline = 0.0

        # After a failover: the members with a worker that no agent has reported yet (successor.py).
        self.agent_not_heard_from: set[MemberId] = set()

    def runs(self, link: int, workers: tuple[str, ...]) -> None:
        """Note that the agent on this link runs exactly these workers."""
        if self._finishers and not self._is_finished_run_over:
            # An agent that connects before the finished run's agents have gone belongs to that run.
            self._late_agents.add(link)
        self.agent_gone(link)
        self.workers_of[link] = workers
        self.agent_of.update(dict.fromkeys(workers, link))

    def agent_gone(self, link: int) -> None:
        for worker in self.workers_of.pop(link, ()):
            # The agent may be back on another link already, and then that entry stays.
            if self.agent_of.get(worker) == link:
                del self.agent_of[worker]

    def job_ended(self, finishers: Iterable[str], now: float) -> None:
        """Note the job's end. `finishers` are the groups whose scripts finished the training.

        There are none if the job was stopped or drained. No later process is then too late.
        """
        self._finishers = frozenset(finishers)
        missing = self.left_out if self._finishers else ()
        self._absent_at_finish = {group: "" for group in missing if group not in self._finishers}
        self._late_restart_deadline = now + LATE_RESTART_S
        self.left_out.clear()
        self._agents_at_finish = frozenset(self.workers_of) if self._finishers else frozenset()
        self._late_agents.clear()

    @property
    def _is_finished_run_over(self) -> bool:
        return self.workers_of.keys().isdisjoint(self._agents_at_finish)

    def is_too_late(self, group: str, nonce: str, workers: Sequence[str], now: float) -> bool:
        """Return whether this process is a late restart within a run that has already finished.

        Suppose that a group crashes shortly before the end, and the others finish. Its restarted
        process finds no quorum, and would train the whole job again. It must be refused, whereas a
        process of a new run must not. The process is taken for a late restart in these cases:

        - Its group was missing at the end, and it has no agent. Nothing then shows its run, so the
          group's first process to connect is refused, and later ones are not.
        - Its group was missing at the end, and its agent connected before the finished run was
          over. The group may have come back on another node.
        - Its agent was connected when the job finished, and its group did not finish.

        The first two cases hold for LATE_RESTART_S. A group that has finished may always connect
        again. Its script may have a second training, or may have crashed while saving the model.
        """
        is_missing = group in self._absent_at_finish and now < self._late_restart_deadline
        # A process without an agent has the worker name "".
        has_agent = any(workers)
        if not has_agent:
            self._note_if_first_process(group, nonce)
            return is_missing and self._absent_at_finish[group] == nonce
        agents = [self.agent_of.get(worker) for worker in workers]
        if is_missing and any(agent in self._late_agents for agent in agents):
            return True
        was_agent_connected = any(agent in self._agents_at_finish for agent in agents)
        return was_agent_connected and group not in self._finishers

    def _note_if_first_process(self, group: str, nonce: str) -> None:
        """Keep the nonce if this is the first process of a missing group to connect.

        The process asks again if its link breaks before the answer, and must get the same answer.
        """
        if self._absent_at_finish.get(group) == "":
            self._absent_at_finish[group] = nonce

    def ended(self, worker: str, detail: str) -> bool:
        """Note that the worker has ended. Returns False if that was known."""
        self._to_kill.pop(worker, None)
        self.agent_of.pop(worker, None)
        if worker in self._ended or not worker:
            return False
        self._ended[worker] = detail or "cause unknown"
        return True

    def why_ended(self, workers: Sequence[str]) -> str:
        """Return the cause for the lowest rank that has ended, or "" while all `workers` live."""
        for rank, worker in enumerate(workers):
            if worker in self._ended:
                why = self._ended[worker]
                return why if len(workers) == 1 else f"rank {rank}: {why}"
        return ""

    def condemn(self, workers: Iterable[str], history: str) -> list[str]:
        """Mark these workers to be killed, and return those that still live.

        An agent that is disconnected gets the order when it reconnects.
        """
        living = [worker for worker in workers if worker not in self._ended]
        for worker in living:
            self._to_kill[worker] = history
        return living

    def pardon(self, workers: Iterable[str]) -> None:
        """Cancel the order to kill these workers, because they have said Hello.

        An evicted member learns of its eviction from the answer, and starts over by itself.
        """
        for worker in workers:
            self._to_kill.pop(worker, None)

    def to_fence(self, workers: Iterable[str], history: str) -> list[str]:
        """Return those of `workers` that `condemn` has marked to be killed in this history."""
        return [worker for worker in workers if self._to_kill.get(worker) == history]


class _Aftermath(NamedTuple):
    """What is noted of a group that a Grant leaves out, until its agent reports the failure."""

    how_others_went_on: str = ""
    # If this link of the group's agent closes before that report, the whole node counts as lost.
    agent_link: int | None = None


class Agents:
    """Handles the reports of agents, and changes the shared JobState.

    `judge_progress` decides from a heartbeat whether a member is stuck. A member that is silent but
    alive sends none, so this class calls it with a heartbeat that it has extrapolated.
    """

    def __init__(
        self,
        state: JobState,
        reconfigurer: Reconfigurer,
        book: WorkerBook,
        judge_progress: Callable[[Peer, Heartbeat, float], list[Effect]],
    ) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        self._detector = state.detector
        self._reconfigurer = reconfigurer
        self._book = book
        self._judge_progress = judge_progress
        # These failures were reported, and have not been passed on to all agents yet.
        self._pending_failures: collections.deque[WorkersFailed] = collections.deque(
            maxlen=PENDING_FAILURES_MAX
        )
        self._incidents_sent = 0
        self._aftermaths: dict[str, _Aftermath] = {}

    def link_closed(self, closed: int) -> None:
        """Forget the agent on the closed link. For a member's link this does nothing."""
        self._book.agent_gone(closed)
        for group, aftermath in self._aftermaths.items():
            if aftermath.agent_link == closed:
                self._report_node_lost(group)

    def receive(self, link: int, message: FromAgent, now: float) -> list[Effect]:
        if isinstance(message, WorkersFailed):
            self._pending_failures.append(message)
            # The group may have failed before it said Hello.
            self._state.ending.note_failure(message.group)
            return []
        workers_named = (
            message.workers if isinstance(message, WorkersRunning) else (message.worker,)
        )
        if (
            len(workers_named) > WORKERS_MAX
            or max(map(len, workers_named), default=0) > NAME_CHARS_MAX
        ):
            why = (
                f"an agent may report at most {WORKERS_MAX} workers, "
                f"with names of at most {NAME_CHARS_MAX} characters"
            )
            return [Close(link, why)]
        match message:
            case WorkersRunning(workers):
                self._book.runs(link, workers)
                return self._fence_on_reconnect(workers)
            case WorkerEnded():
                return self._worker_ended(message, now)
            case Vouched(worker, process_state):
                return self._vouched(worker, process_state, now)

    # ---- a worker has ended

    def _worker_ended(self, report: WorkerEnded, now: float) -> list[Effect]:
        if not self._book.ended(report.worker, report.detail[:DETAIL_CHARS_MAX]):
            # The end of this worker was reported before.
            return []
        peer = self._roster.running_as(report.worker)
        fields: dict[str, object] = {
            "worker": report.worker,
            "cause": self._book.why_ended([report.worker]),
            "member": str(peer.member) if peer is not None else "none",
        }
        out: list[Effect] = [Log("worker ended", fields)]
        for name, stranger in list(self._state.strangers.items()):
            if report.worker in stranger.hello.workers:
                self._state.note_gone(name)
        if peer is None:
            return out + self._unheard_member_ended(report.worker, now)
        if peer.has_said_goodbye:
            # Its end is expected.
            return out
        # Even exit code 0 is a failure if the link has closed, since no Goodbye can come any more.
        if not report.is_clean or peer.link is None:
            return out + self.fail(peer, self._book.why_ended(peer.hello.workers), now)
        if len(peer.hello.workers) != 1:
            # One of several ranks has exited with 0. That needs no action: rank 0 says Goodbye.
            return out
        # The only worker has exited with 0, and its Goodbye may still be on the way. The link
        # normally closes after the last message. A forked child may keep the link open, so the wait
        # has a timeout.
        self._detector.expect_end(
            peer.member, "it ended without a Goodbye", now + self._state.config.leave_grace_s
        )
        return out

    def _unheard_member_ended(self, worker: str, now: float) -> list[Effect]:
        """Suspect the member of an ended worker that no Hello to this lighthouse has named.

        After a restart of the lighthouse, the journal still says whose worker it was.
        """
        state = self._state
        # A member has a return deadline if it has not connected since this lighthouse began.
        for member in state.return_deadlines:
            if member in state.known_members and worker in state.workers_of(member):
                self._detector.forget(member)
                why = self._book.why_ended([worker])
                out = self._reconfigurer.suspect(member, Cause.PROCESS_EXITED, why, now)
                return out + self._reconfigurer.try_grant(now)
        return []

    def fail(self, peer: Peer, why: str, now: float) -> list[Effect]:
        """Treat the whole member as failed, because its script or one of its processes failed."""
        member = peer.member
        out: list[Effect] = []
        # The link is closed from this side, because a forked child may keep it open.
        if peer.link is not None:
            out.append(Close(peer.link, f"the process has ended: {why}"))
            self._roster.disconnect(peer.link)
        self._detector.forget(member)
        if member not in self._state.known_members:
            self._joiners.discard(member)
            self._roster.forget(member)
        elif member in self._state.departed:
            # The member had said Goodbye, and then connected once more. It counts as having left,
            # and gets the same grace as after its Goodbye.
            self._detector.expect_end(member, why, now + self._state.config.leave_grace_s)
        else:
            out += self._reconfigurer.suspect(member, Cause.PROCESS_EXITED, why, now)
            out += self._reconfigurer.try_grant(now)
        return out

    def peer_if_ended(self, member: MemberId) -> Peer | None:
        """Return the member's peer if one of its processes is known to have ended."""
        peer = self._roster.of(member)
        if peer is None or peer.has_said_goodbye:
            return None
        return peer if self._book.why_ended(peer.hello.workers) else None

    # ---- a member is silent

    def ask_about(self, member: MemberId) -> list[Effect]:
        """Ask the agent of each of the member's processes whether that process is alive.

        If one of those agents is not connected, none is asked.
        """
        peer = self._roster.of(member)
        if peer is None or peer.link is None or not peer.hello.workers:
            return []
        agents = [self._book.agent_of.get(worker) for worker in peer.hello.workers]
        if None in agents:
            return []
        peer.unvouched = OrderedSet(peer.hello.workers)
        pairs = zip(peer.hello.workers, agents, strict=True)
        return [
            SendToNodes(VouchFor(worker), (link,)) for worker, link in pairs if link is not None
        ]

    def _vouched(self, worker: str, process_state: str, now: float) -> list[Effect]:
        """Act on an agent's answer about the process of a silent member."""
        peer = self._roster.running_as(worker)
        if peer is None or peer.link is None or worker not in peer.unvouched:
            return []
        if not self._detector.is_doubted(peer.member):
            # The member has been heard meanwhile, or the answer comes too late.
            return []
        if process_state in ALIVE_STATES:
            del peer.unvouched[worker]
            return self._judge_silent_member(peer, now) if not peer.unvouched else []
        if process_state in STOPPED_STATES:
            self._detector.forget(peer.member)
            why = f"it is silent, and its process is stopped (state {process_state})"
            return self._reconfigurer.suspect(peer.member, Cause.SILENT, why, now)
        if process_state in GONE_STATES:
            return self._worker_ended(WorkerEnded(worker, "its process is gone"), now)
        return []

    def _judge_silent_member(self, peer: Peer, now: float) -> list[Effect]:
        """Judge the progress of a silent but living member, by extrapolating its last heartbeat."""
        # This restarts the timeout for silence. `peer.heard_at` stays the time of the last message.
        self._detector.heard(peer.member, now)
        beat = peer.heartbeat
        silent_s = now - peer.heard_at
        # If the member was computing or evaluating, assume that this activity goes on. Otherwise
        # assume that the member began to compute when it was last heard.
        if beat.activity in SCRIPT_ACTIVITIES:
            assumed = msgspec.structs.replace(beat, activity_s=beat.activity_s + silent_s)
        else:
            assumed = msgspec.structs.replace(
                beat, activity=Activity.COMPUTING, activity_s=silent_s
            )
        return self._judge_progress(peer, assumed, now)

    # ---- a member was left out

    def fence_left_out(self) -> list[Effect]:
        """Have agents kill the members that the last Grant left out, unless they have restarted."""
        out: list[Effect] = []
        for member, cause in self._state.left_out.items():
            self._book.left_out.add(member.replica_id)
            if cause not in NOT_FENCED:
                workers = self._workers_to_kill(member)
                # A superseded member's group has started again, so it must not be reported as lost.
                if cause is not Cause.SUPERSEDED:
                    self._note_how_others_went_on(member)
                out += self._fence(self._book.condemn(workers, self._state.history))
        self._state.left_out.clear()
        return out

    def _workers_to_kill(self, member: MemberId) -> list[str]:
        """Return the workers of a left-out member that must be killed.

        A worker that has since said Hello under a new incarnation is spared.
        """
        peer = self._roster.of(member)
        workers = [worker for worker in self._state.workers_of(member) if worker]
        if peer is not None:
            return [worker for worker in workers if self._roster.running_as(worker) is peer]
        # This lighthouse knows the member only from the journal, and the member may hold newer
        # state than the journal shows. So a worker is killed only if it evidently hangs: it has not
        # said Hello, although its agent has connected.
        return [
            worker
            for worker in workers
            if self._roster.running_as(worker) is None and worker in self._book.agent_of
        ]

    def _fence_on_reconnect(self, workers: Iterable[str]) -> list[Effect]:
        """Tell a reconnected agent to kill the workers that the job has gone on without.

        The workers are spared if the members that went on have died since, because the job then
        needs the workers' state.
        """
        state = self._state
        condemned = self._book.to_fence(workers, state.history)
        if not condemned:
            return []
        job_needs_their_state = not state.ended and not state.has_holder()
        return [] if job_needs_their_state else self._fence(condemned)

    def _fence(self, workers: Iterable[str]) -> list[Effect]:
        out: list[Effect] = []
        for worker in workers:
            link = self._book.agent_of.get(worker)
            if link is not None:
                out += [
                    SendToNodes(Fence(worker), (link,)),
                    Log("worker fenced", {"worker": worker}),
                ]
        return out

    # ---- one line for each incident

    def _note_how_others_went_on(self, member: MemberId) -> None:
        """Save the text on how the others went on, for the line that `announce_failures` sends.

        That line is sent when the group's agent reports the failure. If the whole node has died, no
        agent will report it, so the report is made here.
        """
        group = member.replica_id
        workers = [worker for worker in self._state.workers_of(member) if worker]
        agent_of = self._book.agent_of
        link = next((agent_of[worker] for worker in workers if worker in agent_of), None)
        if workers:
            self._aftermaths[group] = _Aftermath(self._state.how_others_went_on, link)
        # If no connected agent runs the member's workers, and none has reported their end, the node
        # is probably dead.
        is_agent_missing = link is None and not self._book.why_ended(workers)
        if workers and is_agent_missing and self._expects_agent(member):
            self._report_node_lost(group)

    def _expects_agent(self, member: MemberId) -> bool:
        """Return whether an agent would have reported the member's workers, if their node lived."""
        if self._roster.of(member) is not None:
            return True
        # The member has not said Hello to this lighthouse. A living agent may have restarted its
        # workers under new names, so a missing report proves nothing. After a failover the node
        # counts as dead all the same, because a dead node is the likeliest cause of a failover.
        return member in self._book.agent_not_heard_from

    def _report_node_lost(self, group: str) -> None:
        what = f"group {group} died (its node cannot be reached)"
        self._pending_failures.append(
            WorkersFailed(group=group, what=what, then="", cause="its node cannot be reached")
        )

    def note_hello(self, group: str) -> None:
        """Note that a new process of this group said Hello.

        From now on, a disconnect of its old agent is not reported as the group's death.
        """
        if group in self._aftermaths:
            self._aftermaths[group] = self._aftermaths[group]._replace(agent_link=None)

    def _is_awaited(self, failed: WorkersFailed) -> bool:
        """Return whether this lighthouse still waits for the failed group to reconnect.

        If so, the group failed while no lighthouse ran, and its round opens only after that wait.
        """
        current = self._state.current
        away = self._state.return_deadlines
        return current is not None and any(
            m.replica_id == failed.group and current.is_member(m) for m in away
        )

    def _is_outcome_known(self) -> bool:
        """Return whether it is clear by now what the other groups do: go on, or wait."""
        round_ = self._state.round
        if round_ is None:
            return not any(map(self._is_awaited, self._pending_failures))
        # With a `why_undecided`, the others wait. Without it, the round still collects answers.
        return bool(round_.why_undecided)

    def announce_failures(self) -> list[Effect]:
        """Tell every agent of each failure, once it is known whether the others go on or wait."""
        if not self._pending_failures or not self._is_outcome_known():
            return []
        round_ = self._state.round
        out: list[Effect] = []
        has_begun = any(map(_has_stepped, self._roster.peers()))
        connected = {
            peer.member.replica_id for peer in self._roster.peers() if peer.link is not None
        }
        is_anybody_left = bool(connected - {failed.group for failed in self._pending_failures})
        for failed in self._pending_failures:
            about_others = self._aftermaths.pop(failed.group, _Aftermath()).how_others_went_on
            if round_ is not None and connected - {failed.group}:
                about_others = f"others wait: {round_.why_undecided}"
            elif not is_anybody_left:
                about_others = NOBODY_LEFT if has_begun else ""
            text = "; ".join(filter(None, (failed.what, about_others, failed.then)))
            self._incidents_sent += 1
            # The agent sets `failed.ends_with` if a restart would fail in the same way. The whole
            # job then ends with that exit code, unless it has made a step already.
            ends_with = 0 if has_begun else failed.ends_with
            incident = Incident(
                text, ends_with, self._incidents_sent, others_train=has_begun and is_anybody_left
            )
            out.append(SendToNodes(incident, tuple(self._book.workers_of)))
            out.append(_event_of(failed))
        self._pending_failures.clear()
        return out


def _has_stepped(peer: Peer) -> bool:
    """Return whether the process is past the step that it started from."""
    return max(peer.heartbeat.step, peer.hello.report.step) > peer.hello.start_step


def _event_of(failed: WorkersFailed) -> Publish:
    """Return the agent's report as an event. Long texts are cut, whatever the node has sent."""
    event = JobEvent(
        kind=EventKind.GROUP_FAILED,
        replica_id=failed.group[:NAME_CHARS_MAX],
        evidence=(failed.cause or failed.what)[:TEXT_CHARS_MAX],
        action=failed.then[:TEXT_CHARS_MAX],
        node=failed.host[:NAME_CHARS_MAX],
        is_restarted=failed.is_restarted,
        restarts=failed.restarts,
        restarts_max=failed.restarts_max,
        log=failed.log[:TEXT_CHARS_MAX],
        stacks=failed.last_words[-LAST_WORDS_CHARS_MAX:],
    )
    return Publish(event)
