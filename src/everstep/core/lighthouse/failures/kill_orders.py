"""Has agents kill the processes of a member that the others have continued without.

This is rule G16 of docs/internals/protocol.md. The order is the message `KillWorker`. It is meant
for a silent or stuck member, which may not end by itself. A stuck member first gets its grace
period. If it says Hello meanwhile, it enforces that deadline itself. A member that cannot, because
a call holds the GIL, is killed from here.

A Grant notes the suspects that it evicts (suspicions.py), and lighthouse.py calls
`kill_evicted` at each tick. A disconnected agent gets its order when it reconnects.
"""

from collections.abc import Iterable

from everstep.core.lighthouse.failures.incidents import Incidents
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import Effect, SendToNodes
from everstep.core.rendezvous.node_messages import AskProcessState, KillWorker
from everstep.core.types import Cause, Log, MemberId

# Members that are evicted for these causes are not killed. One that has LEFT ends by itself. The
# others rejoin: one that could not reach a peer (BROKEN_PATH), and a new one that was slow in its
# first steps or dropped out while catching up (WARMING_UP).
NOT_KILLED = (Cause.LEFT, Cause.BROKEN_PATH, Cause.WARMING_UP)
# Agents suspend a stuck worker's timeouts for this much longer than it needs to end by itself.
SUSPENSION_MARGIN_S = 10.0


def kill_evicted(
    state: JobState, registry: WorkerRegistry, incidents: Incidents, now: float
) -> list[Effect]:
    """Have agents kill the members that the last Grant evicted, now or after a grace period."""
    overdue = registry.take_overdue(now)
    out = (
        _send_kill_orders(registry, registry.mark_to_kill(overdue, state.quorums.history))
        if overdue
        else []
    )
    for member, cause in state.suspicions.take_evicted().items():
        # The job might finish before this group has restarted. Its name is kept, so that such a
        # late restart can be refused (late_restarts.py).
        registry.late_restarts.evicted_groups.add(member.replica_id)
        if cause in NOT_KILLED:
            continue
        workers = _workers_to_kill(state, registry, member)
        has_group_restarted = cause is Cause.SUPERSEDED
        if not has_group_restarted:
            # Tell people how the job has continued while the group is down. If the agent of its
            # node is missing too, this reports the node as lost.
            incidents.note_how_others_continued(member)
        stuck = state.suspicions.stuck.get(member)
        if cause is Cause.STUCK and stuck is not None and stuck.grace_s:
            registry.kill_later(workers, until=now + stuck.grace_s)
            continue
        # The registry keeps the order to kill, in case an agent is not connected now.
        living_workers = registry.mark_to_kill(workers, state.quorums.history)
        out += _send_kill_orders(registry, living_workers)
    return out


def _workers_to_kill(state: JobState, registry: WorkerRegistry, member: MemberId) -> list[str]:
    """Return the workers of an evicted member that must be killed.

    A worker that has since said Hello under a new incarnation is spared.
    """
    peer = state.roster.of(member)
    workers = [worker for worker in state.workers_of(member) if worker]
    if peer is not None:
        return [worker for worker in workers if state.roster.running_as(worker) is peer]
    # This lighthouse knows the member only from the journal, and the member may hold newer
    # state than the journal shows. So a worker is killed only if it evidently hangs: it has not
    # said Hello, although its agent has connected.
    return [
        worker
        for worker in workers
        if state.roster.running_as(worker) is None and worker in registry.agent_of
    ]


def kill_on_reconnect(
    state: JobState, registry: WorkerRegistry, workers: Iterable[str]
) -> list[Effect]:
    """Tell a reconnected agent to kill the workers that the job has continued without.

    The workers are spared if the members that continued have died since, because the job then
    needs the workers' state.
    """
    condemned = registry.marked_to_kill(workers, state.quorums.history)
    if not condemned:
        return []
    job_needs_their_state = not state.quorums.ended and not state.has_holder()
    return [] if job_needs_their_state else _send_kill_orders(registry, condemned)


def suspend_learned_timeouts(
    registry: WorkerRegistry, workers: Iterable[str], seconds: float
) -> list[Effect]:
    """Have agents suspend these workers' learned timeouts. The lighthouse decides on the kill."""
    return [
        SendToNodes(
            AskProcessState(worker, seconds + SUSPENSION_MARGIN_S), (registry.agent_of[worker],)
        )
        for worker in workers
        if worker in registry.agent_of
    ]


def _send_kill_orders(registry: WorkerRegistry, workers: Iterable[str]) -> list[Effect]:
    out: list[Effect] = []
    for worker in workers:
        link = registry.agent_of.get(worker)
        if link is not None:
            out += [
                SendToNodes(KillWorker(worker), (link,)),
                Log("killing evicted worker", {"worker": worker}),
            ]
    return out
