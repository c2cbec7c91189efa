"""Acts on what agents report about members' processes (rule G2 of docs/internals/protocol.md).

An agent starts the workers of its node, and helps the lighthouse to tell who has failed:

- It reports that a worker has ended. That is certain, and opens a failure round at once.
- When a member is silent on an open link, its agent is asked to confirm that the process is alive.
  A running process is not dead, however long it is silent: a C call may hold the GIL. progress.py
  decides whether it is stuck. A process that a signal has stopped is suspected at once. If the
  agent does not answer either, the member is suspected for its silence. A silent member that
  holds up a failure round is killed after FROZEN_AFTER_S, or its script's timeout if longer.

An agent also kills the workers that the job has continued without (kill_orders.py), and logs a line
after each failure (incidents.py). worker_registry.py records which agent runs which worker.

Agents speak of workers by name, and a name identifies one start of one process. A member's Hello
lists the names of all its ranks. That is how a worker is traced to its member.
"""

import msgspec

from everstep.core.lighthouse.failures.deaths import announce_death
from everstep.core.lighthouse.failures.failure_rounds import FailureRounds
from everstep.core.lighthouse.failures.incidents import Incidents
from everstep.core.lighthouse.failures.kill_orders import kill_on_reconnect
from everstep.core.lighthouse.failures.stuck_members import StuckMembers
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import SCRIPT_ACTIVITIES, Activity, Close, Effect, SendToNodes
from everstep.core.rendezvous.node_messages import (
    AskProcessState,
    FromAgent,
    KillWorker,
    ProcessState,
    WorkerEnded,
    WorkersFailed,
    WorkersRunning,
)
from everstep.core.types import (
    DETAIL_CHARS_MAX,
    WORKERS_MAX,
    Cause,
    Log,
    MemberId,
    OrderedSet,
)

NAME_CHARS_MAX = 200
# These are the states of a process, as /proc writes them: running, sleeping, or waiting for I/O.
ALIVE_STATES = ("R", "S", "D")
# T means stopped by a signal. The state t, stopped by a debugger, counts as no answer.
STOPPED_STATES = ("T",)
# The process does not exist (""), is a zombie, or is dead.
EXITED_STATES = ("", "Z", "X", "x")
# A member is killed as frozen if it holds the GIL for this long after a failure. It may have the
# only state, so this is as long as a collective may take by default.
FROZEN_AFTER_S = 300.0

_FROZEN = (
    "it held the GIL for {seconds:.0f} s while another group's failure was being handled. On a "
    "GPU this happens when memory is full: torch frees its cache, which waits for a reduction "
    "with the dead group. Leave more memory free"
)


class Agents:
    """Handles the reports of agents, and changes the shared JobState.

    `stuck` decides from a heartbeat whether a member is stuck. A member that is silent but alive
    sends none, so this class calls it with a heartbeat that it has extrapolated.
    """

    def __init__(
        self,
        state: JobState,
        rounds: FailureRounds,
        registry: WorkerRegistry,
        stuck: StuckMembers,
        incidents: Incidents,
    ) -> None:
        self._state = state
        self._roster = state.roster
        self._detector = state.detector
        self._rounds = rounds
        self._registry = registry
        self._stuck = stuck
        self._incidents = incidents

    def receive(self, link: int, message: FromAgent, now: float) -> list[Effect]:
        if isinstance(message, WorkersFailed):
            self._incidents.note_failure(message)
            if message.exit_code:
                self._registry.no_longer_restarted[message.group[:NAME_CHARS_MAX]] = message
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
                self._registry.runs(link, workers)
                if message.end is not None:
                    self._registry.group_of[link] = message.end.group[:NAME_CHARS_MAX]
                return kill_on_reconnect(self._state, self._registry, workers)
            case WorkerEnded():
                return self._on_worker_ended(message, now)
            case ProcessState(worker, process_state):
                return self._handle_process_state(worker, process_state, now)

    # ---- a worker has ended

    def _on_worker_ended(self, report: WorkerEnded, now: float) -> list[Effect]:
        if not self._registry.record_exit(report.worker, report.detail[:DETAIL_CHARS_MAX]):
            # The end of this worker was reported before.
            return []
        peer = self._roster.running_as(report.worker)
        fields: dict[str, object] = {
            "worker": report.worker,
            "cause": self._registry.why_ended([report.worker]),
            "member": str(peer.member) if peer is not None else "none",
        }
        out: list[Effect] = [Log("worker ended", fields)]
        self._on_stranger_exited(report.worker)
        if peer is None:
            return out + self._on_unconnected_member_exited(report.worker, now)
        if peer.has_said_goodbye:
            # Its end is expected.
            return out
        # A bad batch may cause a hang, a crash or a lack of memory, so tell the other members.
        if report.may_be_of_batch:
            out += announce_death(self._state, peer.member, report.detail)
        # Even exit code 0 is a failure if the link has closed, since no Goodbye can come any more.
        if not report.is_clean or peer.link is None:
            return out + self.fail(peer, self._registry.why_ended(peer.hello.workers), now)
        if len(peer.hello.workers) != 1:
            # One of several ranks has exited with 0. That needs no action: rank 0 says Goodbye.
            return out
        # The only worker has exited with 0, and its Goodbye may still be on the way. The link
        # normally closes after the last message. A forked child may keep the link open, so the wait
        # has a timeout.
        self._detector.expect_end(
            peer.member,
            "it exited without notifying the lighthouse",
            now + self._state.config.leave_grace_s,
        )
        return out

    def _on_stranger_exited(self, ended_worker: str) -> None:
        """If the worker belonged to a stranger (strangers.py), note that its state is lost."""
        for name, stranger in list(self._state.holders.strangers.items()):
            if ended_worker in stranger.hello.workers:
                self._state.holders.mark_stateless(name)

    def _on_unconnected_member_exited(self, worker: str, now: float) -> list[Effect]:
        """Find the ended worker's member by the journal, and suspect that member.

        After a restart of the lighthouse, a worker may end before its member has said Hello again.
        Only the journal then says whose worker it was.
        """
        state = self._state
        # A member has a reconnect deadline if it has not connected since this lighthouse began.
        for member in state.reconnect_deadlines:
            if member in state.quorums.known_members and worker in state.workers_of(member):
                self._detector.forget(member)
                why = self._registry.why_ended([worker])
                out = self._rounds.suspect(member, Cause.PROCESS_EXITED, why, now)
                return out + self._rounds.try_grant(now)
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
        if member not in self._state.quorums.known_members:
            self._state.stop_joining(member)
            self._roster.forget(member)
        elif member in self._state.departed:
            # The member had said Goodbye, and then connected once more. It still counts as having
            # left on purpose, so the failure round is put off by `leave_grace_s`.
            self._detector.expect_end(member, why, now + self._state.config.leave_grace_s)
        else:
            out += self._rounds.suspect(member, Cause.PROCESS_EXITED, why, now)
            out += self._rounds.try_grant(now)
        return out

    def peer_if_ended(self, member: MemberId) -> Peer | None:
        """Return the member's peer if one of its processes is known to have ended."""
        peer = self._roster.of(member)
        if peer is None or peer.has_said_goodbye:
            return None
        return peer if self._registry.why_ended(peer.hello.workers) else None

    # ---- a member is silent

    def ask_about(self, member: MemberId) -> list[Effect]:
        """Ask the agent of each of the member's processes whether that process is alive.

        If one of those agents is not connected, none is asked.
        """
        peer = self._roster.of(member)
        if peer is None or peer.link is None or not peer.hello.workers:
            return []
        questions: list[Effect] = []
        for worker in peer.hello.workers:
            agent_link = self._registry.agent_of.get(worker)
            if agent_link is None:
                return []
            questions.append(SendToNodes(AskProcessState(worker), (agent_link,)))
        peer.unconfirmed_workers = OrderedSet(peer.hello.workers)
        return questions

    def _handle_process_state(self, worker: str, process_state: str, now: float) -> list[Effect]:
        """Act on an agent's answer about the process of a silent member."""
        peer = self._roster.running_as(worker)
        if peer is None or peer.link is None or worker not in peer.unconfirmed_workers:
            return []
        if not self._detector.is_overdue(peer.member):
            # The member has been heard meanwhile, or the answer comes too late.
            return []
        if process_state in ALIVE_STATES:
            del peer.unconfirmed_workers[worker]
            return self._check_silent_member(peer, now) if not peer.unconfirmed_workers else []
        if process_state in STOPPED_STATES:
            self._detector.forget(peer.member)
            why = f"it is unresponsive, and its process is stopped (state {process_state})"
            return self._rounds.suspect(peer.member, Cause.SILENT, why, now)
        if process_state in EXITED_STATES:
            return self._on_worker_ended(WorkerEnded(worker, "its process is gone"), now)
        return []

    def _check_silent_member(self, peer: Peer, now: float) -> list[Effect]:
        """Check the progress of a silent but living member, by extrapolating its last heartbeat."""
        # This restarts the timeout for silence. `peer.last_seen_at` stays the time of the last
        # message.
        self._detector.record_contact(peer.member, now)
        beat = peer.heartbeat
        silent_s = now - peer.last_seen_at
        if self._is_frozen(peer, silent_s, now):
            why = _FROZEN.format(seconds=silent_s)
            agents = (
                (worker, self._registry.agent_of.get(worker)) for worker in peer.hello.workers
            )
            return [
                SendToNodes(KillWorker(it, why), (link,)) for it, link in agents if link is not None
            ]
        # If the member was computing or evaluating, assume that this activity continues. Otherwise
        # assume that the member began to compute when it was last heard.
        if beat.activity in SCRIPT_ACTIVITIES:
            assumed = msgspec.structs.replace(beat, activity_s=beat.activity_s + silent_s)
        else:
            assumed = msgspec.structs.replace(
                beat, activity=Activity.COMPUTING, activity_s=silent_s
            )
        return self._stuck.check(peer, assumed, now)

    def _is_frozen(self, peer: Peer, silent_s: float, now: float) -> bool:
        """Return whether a silent member holds up a round that no other member can end (G5)."""
        round_ = self._state.suspicions.round
        if round_ is None or peer.member in round_.reports or peer.heartbeat.section:
            return False
        waited_s = min(silent_s, now - round_.opened_at)
        is_member = self._state.quorums.is_current(peer.member)
        return is_member and waited_s >= max(FROZEN_AFTER_S, peer.heartbeat.patience_s)
