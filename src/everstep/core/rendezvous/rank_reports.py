"""Turns a node's report about a hanging rank into an entry of the job's event log.

An agent's rank monitor detects the hang, and the lighthouse's rendezvous receives the report.
"""

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.rendezvous.node_messages import RankHealth, RankReport
from everstep.core.rendezvous.rendezvous_nodes import STACKS_CHARS_MAX, WAITING_MAX

NAME_CHARS_MAX = 200
DETAIL_CHARS_MAX = 1000

_KINDS = {
    RankHealth.SUSPECTED: EventKind.RANK_SUSPECTED,
    RankHealth.CLEARED: EventKind.RANK_CLEARED,
    RankHealth.HUNG: EventKind.RANK_HUNG,
}


def event_of(report: RankReport, node_id: str, group: str) -> Publish:
    """Return the report as an event. Long texts are cut, whatever the node has sent."""
    event = JobEvent(
        kind=_KINDS[report.health],
        group=group,
        node=node_id,
        rank=report.rank[:NAME_CHARS_MAX],
        section=report.section[:NAME_CHARS_MAX],
        age_s=round(report.age_s, 3),
        culprit=report.culprit[:NAME_CHARS_MAX],
        waiting=tuple(name[:NAME_CHARS_MAX] for name in report.waiting[:WAITING_MAX]),
        stacks=report.stacks[:STACKS_CHARS_MAX],
        evidence=report.detail[:DETAIL_CHARS_MAX],
    )
    return Publish(event)
