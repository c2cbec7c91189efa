"""Refuses a job of release 0.10 that needs rules which this lighthouse does not have.

That is a *converted script*, which calls `es.init_process_group()`, or any script that loops over
`manager.epochs()`. It may have begun under a lighthouse of its own release. So its agents are told
to end the job, which lets an es.Checkpointer save. A group without an agent is refused directly.
"""

from everstep.core.lighthouse.completion import Completion
from everstep.core.lighthouse.no_progress import JobFailure
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import Effect, Heartbeat, Refused, Send
from everstep.core.mixed_releases import CONVERTED_JOB_REFUSAL, is_previous
from everstep.core.restarts.restart_events import CODE_CONFIGURATION
from everstep.core.types import RefusalCode

_REFUSED = Refused(RefusalCode.BAD_CONFIG, CONVERTED_JOB_REFUSAL)


class ConvertedJobs:
    """Recognizes such a job by its members' messages."""

    def __init__(self, state: JobState, registry: WorkerRegistry, completion: Completion) -> None:
        self._state = state
        self._registry = registry
        self._completion = completion
        # The links of the agents that have been told to end the job.
        self._told: set[int] = set()

    def refuse_before_hello(self, link: int) -> list[Effect]:
        """Answer a converted script that is still in its setup."""
        return [Send(_REFUSED, (link,)), *self._end_job()]

    def check(self, peer: Peer, beat: Heartbeat) -> list[Effect]:
        """Refuse the job if this heartbeat is of such a script."""
        # In release 0.10, only `manager.epochs()` reports an epoch.
        has_epochs = beat.loop is not None and any(map(is_previous, peer.hello.releases))
        if not has_epochs and not beat.setup_at:
            return []
        if peer.member.replica_id in self._registry.group_of.values():
            return self._end_job()
        return list(self._state.roster.send(_REFUSED, [peer.member]))

    def _end_job(self) -> list[Effect]:
        """Tell the agents, unless all of them have been told. Their workers take a while to exit."""
        agents = set(self._registry.workers_of)
        if agents <= self._told:
            return []
        self._told = agents
        return self._completion.fail(JobFailure(CONVERTED_JOB_REFUSAL, CODE_CONFIGURATION))
