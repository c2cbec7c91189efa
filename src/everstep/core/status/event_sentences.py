"""Formats a job's events as sentences, for `everstep events`.

A sentence names groups, nodes and steps. The ids of quorums, rounds and incarnations are only in
the event's fields.
"""

from collections.abc import Sequence

from everstep.core.events import EventKind, JobEvent
from everstep.core.recovery import RecoveryOutcome
from everstep.core.types import Cause

GROUPS_NAMED_MAX = 8

# `_words_of` fills the gaps. An event with an empty sentence only prepares a later one.
_SENTENCES = {
    EventKind.RESYNC: "some events are missing here; `everstep status` shows the job's current state",
    EventKind.LIGHTHOUSE_STARTED: "the lighthouse started serving this job",
    EventKind.MEMBER_WAITING: "{who} is ready to join",
    EventKind.JOB_FOUNDED: "the training begins with {count}",
    EventKind.QUORUM_PROPOSED: "",
    EventKind.QUORUM_CHANGED: "the job continues{at_step} with {count}{changes}{why}",
    EventKind.ROUND_OPENED: "",
    EventKind.MEMBER_FAILED: "{who} drops out{why}",
    EventKind.MEMBER_CLEARED: "{who} is responding again",
    EventKind.MEMBER_EVICTED: "{who} was evicted, and must copy the state to rejoin",
    EventKind.REPLICAS_DIFFER: "{who} detected a weight mismatch{why}",
    EventKind.GROUP_SLOW: "{who} is slow (a straggler){why}",
    EventKind.DRAIN_ASKED: "{who} was asked to leave",
    EventKind.GROUP_FAILED: "{who} died{why}{action}",
    EventKind.MEMBER_LEFT: "{who} has left",
    EventKind.HISTORY_LOST: "no group holds the job's state any more",
    EventKind.JOB_ENDED: "the job has ended",
    EventKind.RENDEZVOUS_COMPLETED: "{workers} start on {nodes}",
    EventKind.RENDEZVOUS_DISSOLVED: "{workers} end",
    EventKind.RENDEZVOUS_FAILED: "{workers} cannot start{why}",
    EventKind.RENDEZVOUS_CLOSED: "{workers} end",
    EventKind.NODE_EVICTED: "node {node} is lost{why}",
    EventKind.NODE_EXCLUDED: "node {node} is excluded{why}",
    EventKind.NODE_ADMITTED: "node {node} may rejoin",
    EventKind.RECOVERY_STARTED: "{who} is copying the state{at_step}{donors}",
    EventKind.RECOVERY_RETRIED: "{who} is reconnecting to copy the state{why}",
    EventKind.RECOVERY_DIGEST_ERROR: "{who} is copying part of the state again, because it arrived corrupted",
    EventKind.RECOVERY_ENDED: "{who} has copied the state in {seconds} s",
    EventKind.RANK_SUSPECTED: "{rank} may hang{why}",
    EventKind.RANK_CLEARED: "{rank} is making progress again",
    EventKind.RANK_HUNG: "{rank} hangs{why}{culprit}",
}
# For these causes, an event's `evidence` uses protocol terms, so these texts replace it.
PLAIN_CAUSES = {
    Cause.LINK_CLOSED: "its connection has closed",
    Cause.SUPERSEDED: "it was restarted",
    Cause.COLLECTIVE_FAILED: "a collective has failed",
    Cause.NO_READY: "it is not responding",
    Cause.BROKEN_PATH: "it cannot reach another group",
    Cause.CONTRADICTORY: "its state conflicts with that of the others",
    Cause.OUT_OF_STEP: "it is at a different step than the others",
}
_WARNING_KINDS = frozenset(
    {
        EventKind.MEMBER_FAILED,
        EventKind.MEMBER_EVICTED,
        EventKind.REPLICAS_DIFFER,
        EventKind.GROUP_SLOW,
        EventKind.GROUP_FAILED,
        EventKind.HISTORY_LOST,
        EventKind.RENDEZVOUS_FAILED,
        EventKind.NODE_EVICTED,
        EventKind.NODE_EXCLUDED,
        EventKind.RECOVERY_RETRIED,
        EventKind.RECOVERY_DIGEST_ERROR,
        EventKind.RANK_SUSPECTED,
        EventKind.RANK_HUNG,
    }
)


def is_warning(event: JobEvent) -> bool:
    """Return whether the event reports a failure or another unplanned problem."""
    if event.exit_code:
        return True
    return event.kind in _WARNING_KINDS and event.cause not in (Cause.LEFT, Cause.WARMING_UP)


def sentence(event: JobEvent) -> str:
    """Return what has happened, or "" if a later event will tell it."""
    text = _SENTENCES[event.kind]
    if event.kind is EventKind.RECOVERY_ENDED and event.outcome != RecoveryOutcome.DONE.word:
        text = "{who} did not finish copying the state{why}"
    elif event.kind is EventKind.ROUND_OPENED and event.cause is Cause.COLLECTIVE_FAILED:
        text = "the groups are reconnecting to each other{why}"
    elif event.is_node_lost and event.node:
        text = "{evidence}{action}"
    elif event.exit_code:
        text = "{workers} are no longer restarted{why}"
    elif event.kind is EventKind.RENDEZVOUS_CLOSED and not event.member_count:
        # No workers ran in it. A job with automatic groups begins by closing such a rendezvous.
        text = ""
    elif event.kind is EventKind.QUORUM_CHANGED and not event.member_count:
        text = "no group is training any more"
    return text.format_map(_words_of(event))


def _words_of(event: JobEvent) -> dict[str, str]:
    """Return the text for each gap in `_SENTENCES`. Optional ones bring their own separator."""
    why = event.evidence if event.cause is None else PLAIN_CAUSES.get(event.cause, event.evidence)
    joined = f", now with {name_groups(event.joined)}" if event.joined else ""
    left = f", without {name_groups(event.left)}" if event.left else ""
    plural = "" if event.member_count == 1 else "s"
    return {
        "who": f"group {event.replica_id}" if event.replica_id else "a worker",
        "workers": f"the workers of group {event.group}" if event.group else "the workers",
        "count": f"{event.member_count} group{plural}",
        "nodes": f"{event.member_count} node{plural}",
        "changes": joined + left,
        "at_step": "" if event.step is None else f" at step {event.step}",
        "why": f": {why}" if why else "",
        "action": f"; {event.action}" if event.action else "",
        "donors": f" from {name_groups(event.donors)}" if event.donors else "",
        "culprit": f"; the others wait for {event.culprit}" if event.culprit else "",
        "seconds": f"{event.seconds:.2f}",
        "evidence": event.evidence,
        "node": event.node,
        "rank": event.rank,
    }


def name_groups(members: Sequence[str]) -> str:
    """Name the groups of these members, which an event lists as GROUP#INCARNATION."""
    shown = members[:GROUPS_NAMED_MAX]
    names = ", ".join(member.rpartition("#")[0] or member for member in shown)
    more = " and more" if len(members) > len(shown) else ""
    return f"group {names}" if len(members) == 1 else f"groups {names}{more}"
