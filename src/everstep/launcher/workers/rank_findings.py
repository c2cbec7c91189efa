"""Logs what the rank monitor has found out about a worker, and passes it on.

The *rank monitor* (monitor/reader.py) runs in the agent, and detects workers that hang. workers.py
gives it `pass_on_finding` as the callback for each worker.
"""

import functools
import logging
import time
from collections.abc import Callable

from everstep.core.hangs.findings import Cleared, Finding, Suspected
from everstep.core.hangs.stacks import cut
from everstep.core.rendezvous.node_messages import RankHealth, RankReport
from everstep.core.rendezvous.rendezvous_nodes import STACKS_CHARS_MAX, WAITING_MAX
from everstep.link.node import NodeClient
from everstep.monitor.events import ControlRequested, NoteLeft, RankHung, WorkloadAction
from everstep.settings.redaction import redacted

log = logging.getLogger("everstep.monitor")


def pass_on_finding(
    name: str,
    client: NodeClient,
    on_request: Callable[[WorkloadAction, str], None],
    event: Finding,
) -> None:
    """Log a finding about the worker `name`, and pass it on. Any thread may call this.

    The report of a hang goes to the lighthouse through `client`. A script's request goes to
    `on_request`.
    """
    report = functools.partial(RankReport, rank=name, detail=redacted(event.detail))
    match event:
        case Suspected(clock=clock):
            log.warning("%s may be hung: %s", name, event.detail)
            age_s = time.monotonic() - clock.since
            section = redacted(clock.section)
            client.report(report(health=RankHealth.SUSPECTED, section=section, age_s=age_s))
        case Cleared():
            log.info("%s: %s", name, event.detail)
            client.report(report(health=RankHealth.CLEARED))
        case RankHung(clock=clock):
            log.debug("%s %s; terminating it with signal %d", name, event.cause, event.signal)
            hung = report(
                health=RankHealth.HUNG,
                section=redacted(clock.section),
                age_s=time.monotonic() - clock.since,
                culprit=event.names[event.culprit] if event.culprit is not None else "",
                waiting=tuple(event.names[rank] for rank, _ in event.waiting[:WAITING_MAX]),
                stacks=cut(event.stacks.get(event.rank, ""), STACKS_CHARS_MAX),
            )
            client.report(hung)
        case NoteLeft():
            # The worker has written a file for the agent, such as a request to restart as replica
            # groups (monitor/agent_notes.py). `Continue` only wakes the agent, which then reads it.
            on_request(WorkloadAction.Continue, "")
        case ControlRequested(action=action):
            log.warning("%s asks for %s: %s", name, action.name, event.detail)
            on_request(action, f"{name} asks for {action.name}: {event.detail}")
