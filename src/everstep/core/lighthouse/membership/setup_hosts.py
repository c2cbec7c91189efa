"""Tells groups where they meet for the collectives that their scripts make before the first step.

Those collectives are the script's *setup* (replica_groups/engine/setup/). One group, the *host*, combines them and
keeps their results. Each group asks the lighthouse who the host is. The answer is only advice, and
the journal does not store it.

While the job runs, the host is a member, which has all results. At the job's start it is the group
that has asked first, of those that still ask.
"""

import collections
import hashlib

from everstep.core.lighthouse.membership.history_start import JOB_FINISHED
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import AskSetupHost, Refused, SetupHost

# A group asks every second, on a thread, however long its script takes.
ASKER_SILENT_S = 10.0


class SetupHosts:
    """Answers AskSetupHost for one job, and tracks the groups in their setup by their links."""

    def __init__(self, state: JobState, workers: WorkerRegistry) -> None:
        self._state = state
        self._workers = workers
        # The first table is in the order of arrival, and the second in that of the latest request.
        self._addresses: dict[int, str] = {}
        self._asked_at: collections.OrderedDict[int, float] = collections.OrderedDict()

    def answer(self, link: int, request: AskSetupHost, now: float) -> SetupHost | Refused:
        # A restart that comes after the job's end would wait for the other groups in vain.
        if self._state.quorums.ended and self._workers.is_too_late(
            request.replica_id, request.nonce, request.workers, now
        ):
            return JOB_FINISHED
        self._note_replacement(request.replica_id, now)
        holders = self._state.connected_holders()
        of_members = [peer.heartbeat.setup_at for peer in holders if peer.heartbeat.setup_at]
        if of_members:
            # This group gets the results of a running job. Should that job die, the group must not
            # pass them on to the next start, whose script resumes from a checkpoint.
            self.link_closed(link)
            draw = hashlib.blake2b(request.replica_id.encode()).digest()
            choice = int.from_bytes(draw, "little") % len(of_members)
            return SetupHost(of_members[choice])
        self._addresses[link] = request.address
        self._asked_at[link] = now
        self._asked_at.move_to_end(link)
        self._forget_the_silent(now)
        return SetupHost(next(iter(self._addresses.values())), groups=len(self._addresses))

    def _note_replacement(self, group: str, now: float) -> None:
        """Stop waiting for a missed group's state, since its present process is in its setup.

        A group is *missed* if it is absent and may hold the newest state. A lighthouse that has
        lost its journal record admits the other groups only once it knows what this one holds.
        Waiting for the new process's Hello would deadlock: that comes only after its setup, which
        needs those other groups.
        """
        holders = self._state.holders
        stranger = holders.strangers.get(group)
        is_holder_alive = stranger is not None and stranger.is_here(now)
        if group in holders.missed and not is_holder_alive:
            holders.mark_stateless(group)

    @property
    def is_job_starting(self) -> bool:
        """Whether some group runs its setup for a job that does not train yet."""
        return bool(self._addresses)

    def link_closed(self, link: int) -> None:
        """Stop counting this link's group as being in its setup. The link may still be open."""
        self._addresses.pop(link, None)
        self._asked_at.pop(link, None)

    def _forget_the_silent(self, now: float) -> None:
        while self._asked_at:
            link, asked_at = next(iter(self._asked_at.items()))
            if now < asked_at + ASKER_SILENT_S:
                return
            self.link_closed(link)
