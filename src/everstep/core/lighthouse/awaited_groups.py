"""Ends the wait of a converted script for a group that it needs (rule G18).

The members wait at a step for such a group (core/needs.py). While the group has a node, its agent
restarts it, and no_progress.py decides when that has failed too often. This file handles the rest:

    the needed group                  the job
    is no longer restarted            fails at once, with that group's exit code
    is group 0, and has no node       gives that number to a live node after TAKE_OVER_AFTER_S
    has no node                       saves and exits with 92, after a third of the timeout

Nothing here is journalled. A lighthouse that takes over begins the wait anew.
"""

from everstep.core.lighthouse.membership.setup_hosts import SetupHosts
from everstep.core.lighthouse.no_progress import JobFailure
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import Effect, TakeOverGroupZero
from everstep.core.needs import GROUP_ZERO, Needs
from everstep.core.restarts.restart_events import CODE_DRAINED

# A spare gets a free group at once. This time is for a node whose agent is being started again.
TAKE_OVER_AFTER_S = 30.0
# The job waits for a node for this share of `--no-progress-timeout`, which is ten minutes by default.
SHARE_OF_TIMEOUT = 1 / 3

_NO_NODE = (
    "no node has come for {minutes:.0f} min, and {why}. The job saves its state and exits, so that "
    "it can be queued again. To wait longer, raise --no-progress-timeout"
)


class AwaitedGroups:
    """Follows the time for which one job has lacked a node that its script needs."""

    def __init__(self, state: JobState, registry: WorkerRegistry, setup_hosts: SetupHosts) -> None:
        self._state = state
        self._registry = registry
        self._setup_hosts = setup_hosts
        # The agents report this. It is None without agents, or without a limit.
        self.no_progress_s: float | None = None
        # These two are set while a node is missing.
        self._take_over_at: float | None = None
        self._give_up_at: float | None = None
        self._is_node_missing = False

    def next_deadline(self) -> float | None:
        deadlines = (self._take_over_at, self._give_up_at)
        return min((at for at in deadlines if at is not None), default=None)

    def check(self, now: float) -> JobFailure | list[Effect]:
        """Return why the job must end, or else what may end its wait."""
        needs = self._unmet_needs()
        with_node = self._groups_with_node() if needs is not None else set()
        if needs is None or needs.are_met_by(with_node):
            self._is_node_missing = False
            self._take_over_at = None
            self._give_up_at = None
            return []
        if failure := self._check_no_longer_restarted(needs, with_node):
            return failure
        if not self._is_node_missing:
            self._is_node_missing = True
            self._take_over_at = now + TAKE_OVER_AFTER_S
            if self.no_progress_s is not None:
                self._give_up_at = now + SHARE_OF_TIMEOUT * self.no_progress_s
        if self._give_up_at is not None and now >= self._give_up_at:
            self._give_up_at = None
            minutes = SHARE_OF_TIMEOUT * (self.no_progress_s or 0) / 60
            why = _NO_NODE.format(minutes=minutes, why=needs.describe_wait(with_node))
            return JobFailure(why, CODE_DRAINED)
        if self._take_over_at is not None and now >= self._take_over_at:
            # The next try is for a node that could not move, or was lost meanwhile.
            self._take_over_at = now + TAKE_OVER_AFTER_S
            return self._take_over(needs, with_node)
        return []

    def _unmet_needs(self) -> Needs | None:
        # After a restart of all ranks, the script's setup waits for rank 0.
        is_restarting = self._setup_hosts.is_job_starting and self._registry.has_run_trained
        if is_restarting and not self._state.has_holder():
            # Only a numbered group's name says whether it has rank 0.
            is_numbered = any(group.isdecimal() for group in self._registry.group_of.values())
            return Needs(group_zero=is_numbered)
        return self._state.unmet_needs()

    def _groups_with_node(self) -> set[str]:
        connected = (peer for peer in self._state.roster.peers() if peer.link is not None)
        with_process = {peer.member.replica_id for peer in connected}
        with_agent = set(self._registry.group_of.values())
        return with_process | with_agent.difference(self._registry.no_longer_restarted)

    def _check_no_longer_restarted(self, needs: Needs, with_node: set[str]) -> JobFailure | None:
        for group, failed in self._registry.no_longer_restarted.items():
            is_needed = group == GROUP_ZERO or len(with_node) < needs.groups
            if is_needed and group not in with_node and self._state.has_holder():
                why = f"the script needs group {group}: {failed.cause}; {failed.then}"
                return JobFailure(why, failed.exit_code)
        return None

    def _take_over(self, needs: Needs, with_node: set[str]) -> list[Effect]:
        """Choose a node for group 0. Its workers restart, so it is never the state's only holder."""
        if not needs.lack_zero_in(with_node) or len(with_node) < needs.groups:
            return []
        holders = {peer.member.replica_id for peer in self._state.connected_holders()}
        candidates = (with_node - holders) or (with_node if len(holders) > 1 else set())
        numbered = [group for group in candidates if group.isdecimal()]
        return [TakeOverGroupZero(max(numbered, key=int))] if numbered else []
