"""Sends every agent the log line about a group's failure, with how long the other groups paused.

A survivor knows its pause only when it trains again (core/pause.py). With short steps that happens
almost at once, so the lighthouse holds the line back. Otherwise the line goes out without the
pause, and a follow-up line adds it.
"""

import collections
from typing import NamedTuple

import msgspec

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.worker_registry import WorkerRegistry
from everstep.core.messages import Effect, FailedRun, SendToNodes
from everstep.core.pause import Pause, follow_up_line, how_others_continued
from everstep.core.rendezvous.node_messages import Incident, WorkersFailed
from everstep.core.types import NO_ROUND, BoundedDict, FailureRound

# A line waits this long for the pause. People read it, so this does not grow with the step time.
HOLD_S = 2.0
# The pauses of this many rounds are kept, and at most this many lines wait for a follow-up.
KEPT_MAX = 200
# Each group of each node has a link of its own.
AGENTS_MAX = 20_000


class Line(NamedTuple):
    """An incident whose text is not complete yet."""

    # The agent's report. Its `what` begins the line ("group 1 died"), and its `then` ends it
    # ("restart 2 of 10").
    failed: WorkersFailed
    incident: Incident
    made_at: float
    # The round after which the others have continued. Without one, `about_others` says what they
    # do.
    round: FailureRound | None
    about_others: str = ""


class IncidentLines:
    """The queue of log lines about failures, which it sends to all agents in order.

    It needs no deadline, since the survivors' heartbeats drive it.
    """

    def __init__(self, state: JobState, registry: WorkerRegistry) -> None:
        self._state = state
        self._registry = registry
        self._held: collections.deque[Line] = collections.deque()
        self._sent_without_pause: collections.deque[Line] = collections.deque(maxlen=KEPT_MAX)
        # The seconds for which each round has held up the first survivor to report it.
        self.pauses: dict[FailureRound, float] = BoundedDict(KEPT_MAX)
        self._measured_round = NO_ROUND
        self._sent = 0
        # For each agent that has ever connected, by its nonce: the incident that has ended its job.
        self._job_failures: dict[str, Incident | None] = BoundedDict(AGENTS_MAX)
        if (run := state.failed_run) is not None:
            failure = Incident(run.why, run.exit_code, number=run.incident_number)
            for nonce in run.agents:
                self._job_failures[nonce] = failure

    def add(self, line: Line) -> None:
        self._held.append(line)

    def record_pause(self, pause: Pause | None, now: float) -> list[Effect]:
        """Note the pause in a heartbeat, and send the lines that are due."""
        granted = self._state.suspicions.granted_round
        if pause is None or not self._measured_round < pause.last_round <= granted:
            return self.send_due(now)
        last = self._measured_round = pause.last_round
        for number in range(max(1, last.n - KEPT_MAX + 1), last.n + 1):
            round_id = FailureRound(last.epoch, number)
            if pause.covers(round_id) and round_id not in self.pauses:
                self.pauses[round_id] = pause.seconds
        out: list[Effect] = []
        for line in list(self._sent_without_pause):
            if line.round is not None and line.round in self.pauses:
                self._sent_without_pause.remove(line)
                text = follow_up_line(line.failed.group, self.pauses[line.round])
                out.append(self._send(Incident(text, is_follow_up=True)))
        return out + self.send_due(now)

    def send_due(self, now: float) -> list[Effect]:
        """Send the held lines. If the newest cannot wait, all are sent, to keep their order."""
        out: list[Effect] = []
        while self._held:
            is_overdue = now >= self._held[0].made_at + HOLD_S
            if not is_overdue and self._may_wait(self._held[-1]):
                break
            out.append(self._send_line(self._held.popleft()))
        return out

    def _may_wait(self, line: Line) -> bool:
        """Return whether the line lacks a pause that a survivor is about to report."""
        # An agent that stops restarting its group may end at once, and would never log the line.
        is_last_failure = bool(line.failed.then) and not line.failed.is_restarted
        if line.round is None or line.round in self.pauses or is_last_failure:
            return False
        return any(self._state.connected_holders())

    def _send_line(self, line: Line) -> Effect:
        about_others = line.about_others
        # The survivors may have died too while the line was held.
        has_continued = line.round in self.pauses or any(self._state.connected_holders())
        if line.round is not None and has_continued:
            about_others = how_others_continued(self.pauses.get(line.round))
            if line.round not in self.pauses:
                self._sent_without_pause.append(line)
        text = "; ".join(filter(None, (line.failed.what, about_others, line.failed.then)))
        return self._send(msgspec.structs.replace(line.incident, text=text))

    def end_job(self, why: str, exit_code: int) -> list[Effect]:
        """Have every node log this and exit, after the lines that are still held."""
        held = [self._send_line(line) for line in self._held]
        self._held.clear()
        out = [*held, self._send(Incident(why, exit_code))]
        failure = Incident(why, exit_code, number=self._sent)
        agents = tuple(nonce for nonce, earlier in self._job_failures.items() if earlier is None)
        for nonce in agents:
            self._job_failures[nonce] = failure
        if agents:
            out.append(self._state.note_failed_run(FailedRun(why, exit_code, self._sent, agents)))
        return out

    def on_agent_connected(self, link: int, nonce: str) -> list[Effect]:
        """Repeat the job's failure to an agent that may have missed it. A new agent gets none."""
        failure = self._job_failures.get(nonce)
        self._job_failures[nonce] = failure
        return [] if failure is None else [SendToNodes(failure, (link,))]

    def _send(self, incident: Incident) -> Effect:
        self._sent += 1
        # The registry's `workers_of` has one key for each connected agent: that agent's link.
        agent_links = tuple(self._registry.workers_of.keys())
        return SendToNodes(msgspec.structs.replace(incident, number=self._sent), agent_links)
