"""All workers of a job run one release of Everstep (rule G19 of docs/internals/protocol.md).

Workers of two releases might reduce, vote or copy state in different ways. So a group whose release
differs from the quorum's keeps waiting to join, and gets a warning with the reason. It is refused
only if the members exit while it waits (STALE_CHECKPOINT). The job's release is the one that its
members run; the journal does not store it.
"""

import collections
from collections.abc import Iterable, Sequence

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import Effect, Refused, Waiting
from everstep.core.types import Log, MemberId, RefusalCode

# Suppose that a joiner loads a checkpoint and is kept out, while the members train on and save
# newer checkpoints. Then all members exit. If the joiner now began a history, the job would fall
# back to its old checkpoint. So it gets this refusal instead.
STALE_CHECKPOINT = Refused(
    RefusalCode.JOB_ENDED,
    "this group was rejected because the job's workers ran a different release. They have now "
    "exited: restart this group so that it resumes from their newest checkpoint",
)


def of_job(state: JobState) -> tuple[str, ...] | None:
    """Return the releases that the job's members run, or None if no member has said Hello yet.

    A Hello lists each release that the group's ranks run. All members have the same list, so the
    first one that is found will do.
    """
    members = state.quorums.member_ids
    seen = (peer for peer in map(state.roster.of, members) if peer is not None)
    return next((peer.hello.releases for peer in seen), None)


def why_kept_out(peer: Peer, job_releases: tuple[str, ...] | None) -> str:
    """Return why this joiner's release keeps it out, or "" if no conflict is known."""
    releases = peer.hello.releases
    if _has_mixed_releases(peer):
        return (
            f"the ranks of this group run Everstep {_format(releases)}: install the same release "
            "on all of them"
        )
    if job_releases is None or releases == job_releases:
        return ""
    return (
        f"this group runs Everstep {_format(releases)}, and the job's workers run "
        f"{_format(job_releases)}. "
        "Install their release here, or stop the job, upgrade all workers and start it again"
    )


def warn_kept_out(state: JobState, joiners: Iterable[MemberId]) -> list[Effect]:
    """Tell each of these joiners, once, if its release keeps it out.

    If the job trains meanwhile, the joiner is also marked as `may_be_outdated` (see STALE_CHECKPOINT).
    """
    out: list[Effect] = []
    job_releases = of_job(state)
    for peer in filter(None, map(state.roster.of, joiners)):
        why = why_kept_out(peer, job_releases)
        if why and why != peer.kept_out_for:
            peer.kept_out_for = why
            # The first message warns the user. The second tells the joiner what it is waiting for.
            out += state.roster.send(Waiting(why, is_warning=True), [peer.member])
            out += state.roster.send(Waiting(why), [peer.member])
            out.append(Log("another release waits", {"member": str(peer.member), "why": why}))
        if why and _is_training(state):
            peer.may_be_outdated = True
    return out


def choose_first_members(joiners: Sequence[Peer]) -> list[Peer]:
    """Return the joiners that may form the first quorum: those with the most common release."""
    uniform = [peer.hello.releases for peer in joiners if not _has_mixed_releases(peer)]
    if not uniform:
        return []
    [(most_common, _)] = collections.Counter(uniform).most_common(1)
    return [peer for peer in joiners if peer.hello.releases == most_common]


def _has_mixed_releases(peer: Peer) -> bool:
    return len(peer.hello.releases) > 1


def _is_training(state: JobState) -> bool:
    members = state.quorums.member_ids
    return any(
        state.roster.is_connected(member) and member not in state.suspicions.suspects
        for member in members
    )


def _format(releases: tuple[str, ...]) -> str:
    return " and ".join(releases)
