"""`everstep run --notify`: polls the lighthouse for alarms, and sends them as notifications.

The *lighthouse* is the job's coordinating server, and an *agent* is a node's `everstep run`. The
lighthouse gives each alarm to only one of the job's agents (core/status/alarms.py).

The lighthouse cannot report its own outage, so it gives each agent a number in advance: its *turn*.
The agent with turn 0 sends the first notification of an outage, the agent with turn 1 sends a
reminder an hour later, and so on.

Under failover an outage means that most *voters* (the agents that elect the lighthouse) are lost,
and probably the agent with turn 0 too. So each voter that is left notifies without regard to turns.
"""

import contextlib
import dataclasses
import logging
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from everstep.core.restarts.restart_events import CODE_DRAINED, CODE_OK
from everstep.core.status import explanation
from everstep.core.status.alarms import ASK_S, HOUR_S, Alarm, AlarmCause, Answer, Ask
from everstep.errors import ConfigError, EverstepError, LighthouseUnreachable
from everstep.launcher.embedded import Hosted
from everstep.launcher.launched import script_line
from everstep.launcher.settings import JobSettings
from everstep.lighthouse.failover import FailoverNode
from everstep.link.dial import LinkTarget
from everstep.link.notify import Notification, Sender, explained, page_line
from everstep.link.operate import due_alarms

# How long the lighthouse may be unreachable (it may be restarting) before a notification is sent.
GONE_S = 30.0
REQUEST_S = 5.0
# When no group trains any more, this is how long an exiting agent waits for the others to end too.
OTHERS_S = 10.0
LOOK_S = 0.2

log = logging.getLogger("everstep.notify")


class Notifier:
    """Notifies for one agent, on a thread of its own. Without `--notify` it does nothing.

    `hosted` returns the lighthouse that runs in this agent or may do so later, if there is one.
    """

    def __init__(
        self, settings: JobSettings, target: LinkTarget, *, hosted: Callable[[], Hosted | None]
    ) -> None:
        self._settings = settings
        self._target = dataclasses.replace(target, connect_timeout_s=REQUEST_S)
        self._hosted = hosted
        self._asker = secrets.token_hex(8)
        self._sender = Sender(settings.notify) if settings.notify is not None else None
        self._is_ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="everstep-alarms", daemon=True)
        # The lighthouse's latest answer. It is kept during an outage, for its turn and its summary.
        self._answer: Answer | None = None
        # `time.monotonic()` when the lighthouse stopped answering, and the latest error.
        self._gone_since: float | None = None
        self._why_gone = ""
        # `time.monotonic()` when this agent last sent a notification of an outage.
        self._told_gone_at: float | None = None
        # The exit code and the reason of the group that ended last on this node.
        self._code: int | None = None
        self._why_ended = ""
        # Whether the lighthouse knows that the group has ended. If so, another agent can notify.
        self._is_end_known = False

    @contextlib.contextmanager
    def running(self) -> Iterator["Notifier"]:
        """Send alarms while the block runs, and a notification of the job's end after it.

        The lighthouse must outlive this context manager.
        """
        if self._sender is None:
            yield self
            return
        self._sender.start()
        self._thread.start()
        try:
            yield self
        except EverstepError as error:
            self.group_ended(error.exit_code, str(error), is_known=False)
            raise
        finally:
            self._is_ending.set()
            self._thread.join()
            self._ask_at_end()
            self._sender.close()

    def follow(self, target: LinkTarget) -> None:
        """Poll the lighthouse at this address from now on."""
        self._target = dataclasses.replace(target, connect_timeout_s=REQUEST_S)

    def group_ended(self, code: int, why: str, *, is_known: bool) -> None:
        """Record how a group has ended on this node. `is_known` is True if the lighthouse knows."""
        self._code = code
        self._why_ended = why
        self._is_end_known = is_known

    def _run(self) -> None:
        while not self._is_ending.wait(self._answer.again_s if self._answer else ASK_S):
            self._ask(is_last=False)
            self._tell_if_gone()

    def _ask(self, *, is_last: bool) -> bool:
        """Send the alarms that are due, and return whether the lighthouse has answered."""
        assert self._settings.notify is not None
        ask = Ask(
            receiver=self._settings.notify.digest,
            asker=self._asker,
            goodput_min=self._settings.said.notify_goodput,
            is_beside_lighthouse=self._is_beside_lighthouse(),
            is_voter=self._is_voter(),
            is_last=is_last,
        )
        turn_before = self._answer.turn if self._answer is not None else None
        try:
            self._answer = due_alarms(self._target, ask)
        except EverstepError as error:
            self._note_failure(error)
            return False
        self._gone_since = None
        if turn_before != self._answer.turn:
            log.debug("if the lighthouse goes, this agent's turn to tell is %d", self._answer.turn)
        for alarm in self._answer.alarms:
            self._send(alarm, explained(self._answer.summary, self._target))
        return True

    def _is_beside_lighthouse(self) -> bool:
        """Return whether the lighthouse runs in this agent, so that both would die together."""
        hosted = self._hosted()
        return hosted.leads if isinstance(hosted, FailoverNode) else hosted is not None

    def _is_voter(self) -> bool:
        hosted = self._hosted()
        return isinstance(hosted, FailoverNode) and hosted.standing().is_voter

    def _note_failure(self, error: EverstepError) -> None:
        if self._gone_since is None:
            self._gone_since = time.monotonic()
        is_news = str(error) != self._why_gone
        if isinstance(error, ConfigError) and is_news and not self._is_end_left_to_others:
            log.warning("--notify gets no alarms from the lighthouse: %s", error)
        self._why_gone = str(error)
        if not isinstance(error, LighthouseUnreachable):
            # This is no outage: the lighthouse answers, but it is of release 0.2.0 or does not know
            # the job. A lighthouse that replaces another never learns of a job that has ended, so
            # `_answer` is kept for this agent's turn.
            self._gone_since = None

    def _send(self, alarm: Alarm, body: str) -> None:
        assert self._sender is not None
        self._sender.send(Notification(alarm, body))

    # ---- without a lighthouse

    @property
    def _turn(self) -> int:
        return self._answer.turn if self._answer is not None else 0

    def _tell_if_gone(self) -> None:
        now = time.monotonic()
        if self._gone_since is None or self._answer is None:
            return
        gone_s = now - self._gone_since
        # Each agent reports an outage only once. Agents with later turns send the hourly reminders.
        told_at = self._told_gone_at
        has_told = told_at is not None and (told_at > self._gone_since or now < told_at + HOUR_S)
        turn = 0 if self._is_voter() else self._turn
        if has_told or gone_s < GONE_S + turn * HOUR_S:
            return
        self._told_gone_at = now
        title = f"the lighthouse has been gone for {explanation.exact_span(gone_s)}"
        advice = (
            "Groups that train go on, but no failure is handled, and no group joins, until the "
            "lighthouse is back. Start it, or the node that ran it, again."
        )
        if isinstance(self._hosted(), FailoverNode):
            # Under failover the error in `_why_gone` comes from this agent itself, and already
            # names the missing nodes and the remedy.
            advice = ""
        self._send(
            Alarm(AlarmCause.LIGHTHOUSE_GONE, title), self._compose_body(self._why_gone, advice)
        )

    def _compose_body(self, *lines: str) -> str:
        """Return the text of a notification that this agent writes without the lighthouse.

        During an outage, the text includes the job's last known status.
        """
        settings = self._settings
        first = f"job {settings.job_id}: {script_line(settings)}, seen from {socket.gethostname()}"
        paragraphs = ["\n".join(explanation.one_line(line) for line in (first, *lines) if line)]
        if self._answer is not None and self._gone_since is not None:
            last = explanation.headline(self._answer.summary)
            paragraphs.append(f"The lighthouse said last:\n{last}")
        return "\n\n".join([*paragraphs, page_line(self._target)])

    # ---- the end

    @property
    def _is_end_left_to_others(self) -> bool:
        """Whether a lighthouse that hands out alarms has heard how the group here has ended."""
        return self._is_end_known and self._answer is not None

    def _ask_at_end(self) -> None:
        """Poll for up to OTHERS_S while the job is ending, and send this agent's last alarms."""
        deadline = time.monotonic() + OTHERS_S
        is_answered = self._ask(is_last=False)
        while is_answered and self._answer is not None and _is_ending(self._answer.summary):
            if time.monotonic() >= deadline:
                break
            time.sleep(LOOK_S)
            is_answered = self._ask(is_last=False)
        if is_answered:
            self._ask(is_last=True)
            return
        # The lighthouse does not answer, so only the agent with turn 0 notifies. If the lighthouse
        # knew that the group had ended, the notification has been sent already.
        if self._code is None or self._turn or self._is_end_left_to_others:
            return
        how = {CODE_OK: "has finished", CODE_DRAINED: "was stopped"}.get(self._code, "has failed")
        alarm = Alarm(AlarmCause.ENDED, f"the job {how} on a node that has no lighthouse to ask")
        self._send(alarm, self._compose_body(self._why_ended, self._why_gone))


def _is_ending(summary: dict[str, Any]) -> bool:
    """Return whether no group trains any more, while some agents have not ended yet."""
    return summary["ending"] is None and summary["state"] in ("finished", "not training")
