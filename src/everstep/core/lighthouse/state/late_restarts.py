"""Recognises a restarted process that comes after its job has finished.

Suppose that a group crashes shortly before the end, and the others finish. Its restarted process
finds no quorum, and would train the whole job again. It must be refused, whereas a process of a new
run must not. A *run* is one launch of the job, with all restarts of its groups. The job finishes
when its scripts do. Its run is over later, when the last agent that was connected then has gone.

A process's agent shows to which run the process belongs. An agent is known by its link, which the
WorkerRegistry (worker_registry.py) looks up before it calls this file.
"""

from collections.abc import Iterable, Sequence, Set

from everstep.core.types import BoundedSet

# A group that was missing at the job's end may be refused for this long (see `is_too_late`).
LATE_RESTART_S = 600.0
# The maximum number of late agents, and of evicted groups, that are remembered.
REMEMBERED_MAX = 10_000


class LateRestarts:
    """Remembers who was there when the job finished, and who was missing."""

    def __init__(self) -> None:
        # The groups that finished the job, and the links of the agents that were connected then.
        self._finishers: frozenset[str] = frozenset()
        self._agents_at_finish: frozenset[int] = frozenset()
        # The links of agents that connected after the job's end, but before that run was over.
        self._late_agents: BoundedSet[int] = BoundedSet(REMEMBERED_MAX)
        # The groups that a Grant has evicted at some time during the present run.
        self.evicted_groups: BoundedSet[str] = BoundedSet(REMEMBERED_MAX)
        # The keys are the groups that the job finished without. Each value is the nonce (the id) of
        # the group's first process to connect without an agent, or "" while there is none.
        self._absent_at_finish: dict[str, str] = {}
        self._late_restart_deadline = 0.0

    @property
    def has_finishers(self) -> bool:
        return bool(self._finishers)

    def note_agent(self, link: int, connected: Set[int]) -> None:
        """Note the agent on `link`. `connected` has the links of the agents already known."""
        if self._finishers and self._is_run_still_going(connected):
            self._late_agents.add(link)

    def _is_run_still_going(self, connected: Set[int]) -> bool:
        """Return whether an agent that was connected when the job finished is still connected."""
        return not connected.isdisjoint(self._agents_at_finish)

    def job_ended(self, finishers: Iterable[str], connected: Set[int], now: float) -> None:
        """Note the job's end. `finishers` are the groups whose scripts finished the training.

        There are none if the job was stopped or drained. No later process is then too late.
        `connected` has the links of all agents.
        """
        self._finishers = frozenset(finishers)
        missing = self.evicted_groups if self._finishers else ()
        self._absent_at_finish = {group: "" for group in missing if group not in self._finishers}
        self._late_restart_deadline = now + LATE_RESTART_S
        self.evicted_groups.clear()
        self._agents_at_finish = frozenset(connected) if self._finishers else frozenset()
        self._late_agents.clear()

    def is_too_late(self, group: str, nonce: str, agents: Sequence[int | None], now: float) -> bool:
        """Return whether this process is a late restart within a run that has already finished.

        `agents` has the link of each rank's agent, or None for an agent that is not connected. It
        is empty if the process was started without `everstep run`.
        """
        if group in self._finishers:
            # Its script may have a second training, or may have crashed while saving the model.
            return False
        # The job has finished without this group, less than LATE_RESTART_S ago.
        was_just_absent = group in self._absent_at_finish and now < self._late_restart_deadline
        if not agents:
            # Without an agent, nothing shows to which run the process belongs. So the group's first
            # process is taken for the late restart, and any later one for a new run.
            self._note_if_first_process(group, nonce)
            return was_just_absent and self._absent_at_finish[group] == nonce
        if any(agent in self._agents_at_finish for agent in agents):
            # An agent of the finished run has started this process.
            return True
        # The group may have come back on another node, whose agent is new.
        return was_just_absent and any(agent in self._late_agents for agent in agents)

    def _note_if_first_process(self, group: str, nonce: str) -> None:
        """Keep the nonce if this is the first process of a missing group to connect.

        If its link breaks before the refusal arrives, the process connects again with the same
        nonce. It must then be refused again.
        """
        if self._absent_at_finish.get(group) == "":
            self._absent_at_finish[group] = nonce
