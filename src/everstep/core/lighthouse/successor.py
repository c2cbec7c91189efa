"""The lighthouse's state machine under failover, where an agent takes over from a dead lighthouse.

It stops waiting for absent members sooner than the plain LighthouseMachine (rule V7 of
docs/internals/protocol.md).

A plain lighthouse that restarts waits long for the members in its journal, since it cannot know
when they will reconnect. With failover, every living agent connects at once. A long wait would also
be costly: a failover most likely means that a node has died, and all groups now wait for that node.
"""

from everstep.core.lighthouse.lighthouse import Event, LighthouseMachine, LinkMessage
from everstep.core.messages import Effect
from everstep.core.rendezvous.node_messages import WorkersRunning
from everstep.core.types import MemberId


class Successor(LighthouseMachine):
    """The LighthouseMachine of a job with failover.

    It waits one heartbeat timeout for a member that agents have started, unless they report its
    workers as running.
    """

    def start(self, now: float) -> list[Effect]:
        out = super().start(now)
        state = self._state
        # The workers that no agent has reported as running yet, each with its member.
        self._unconfirmed_workers: dict[str, MemberId] = {}
        for member in state.quorums.known_members:
            workers = state.workers_of(member)
            # A worker's name is "" if no agent started it. Nobody would report such a worker, so
            # its member keeps the long wait.
            if workers and all(workers):
                self._unconfirmed_workers |= dict.fromkeys(workers, member)
                # If the member is evicted while in this set, incidents.py reports its node lost.
                self._workers.with_silent_agent.add(member)
                # Until agents report all its workers, the member gets only a short wait.
                state.expect_back(member, now + self._config.heartbeat_timeout_s)
        return out

    def receive(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, LinkMessage) and isinstance(event.message, WorkersRunning):
            for worker in event.message.workers:
                self._note_running(worker)
        return super().receive(event, now)

    def _note_running(self, worker: str) -> None:
        """Give the worker's member the full `reconnect_timeout_s`, once all workers are reported.

        The member is then known to live. But it may be slow to connect, for example while a C call
        in its script holds the GIL.
        """
        state = self._state
        member = self._unconfirmed_workers.pop(worker, None)
        if member is None:
            return
        if any(other in self._unconfirmed_workers for other in state.workers_of(member)):
            return
        self._workers.with_silent_agent.discard(member)
        # There is no wait to extend if the member has connected, or if its short wait has run out.
        # In the second case the failure detector suspects it, and has stopped watching it.
        if member in state.reconnect_deadlines and self._detector.is_watched(member):
            # The user may have given a heartbeat timeout that is longer still.
            state.expect_back(
                member, max(state.reconnects_due_at, state.reconnect_deadlines[member])
            )
