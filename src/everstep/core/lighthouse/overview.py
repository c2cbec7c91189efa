"""Builds a part of a job's raw status, and the events about recoveries.

`overview` returns the entries about the quorum, the failure round, and each process with its last
recovery. `LighthouseMachine.status` and lighthouse/jobs.py add the other entries. summary.py turns
the whole raw status into what people are shown.

A recovery is a joiner's fetch of the live state from other members, its donors. `RecoveryTracker`
keeps each member's last recovery for `overview`, and makes the events that report its progress.
"""

from collections.abc import Collection

import msgspec

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.lighthouse.state.broken_paths import Pause
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer, Roster
from everstep.core.messages import Effect
from everstep.core.recovery import DETAIL_CHARS_MAX, DONORS_MAX, RecoveryOutcome, RecoveryReport
from everstep.core.types import BoundedDict, MemberId, Phase

# The latest recovery is kept for this many members. The one that began first is dropped first.
MEMBERS_MAX = 10_000
# Counters of a RecoveryReport, each with the event that is published whenever it doubles.
COUNTER_EVENTS = (
    ("retries", EventKind.RECOVERY_RETRIED),
    ("digest_errors", EventKind.RECOVERY_DIGEST_ERROR),
)


class RecoveryTracker:
    """Keeps each member's latest RecoveryReport from its heartbeats, and turns changes into events.

    A recovery makes a bounded number of events, whatever its donors do. There is one at its start,
    one at its end, and one each time that the count of retries or of digest errors has doubled.
    """

    def __init__(self) -> None:
        self._reports: dict[MemberId, RecoveryReport] = BoundedDict(MEMBERS_MAX)

    def record_progress(
        self, member: MemberId, report: RecoveryReport | None, *, is_in_quorum: bool
    ) -> list[Effect]:
        """Note the report that a heartbeat carries, and return its events. This is O(1).

        While steps go well, `report` is None. That makes no event, unless a recovery was under way.
        """
        if report is None:
            return self.mark_interrupted(member, "the member no longer reports this recovery")
        out: list[Effect] = []
        before = self._reports.get(member)
        if before is None and report.outcome is RecoveryOutcome.DONE and not is_in_quorum:
            # An evicted process repeats how it once got its state. It has not rejoined.
            return []
        # A report's `quorum_id` tells which of the member's recoveries it is about.
        if before is None or report.quorum_id > before.quorum_id:
            out += self.mark_interrupted(member, "the member began another recovery")
            out.append(_recovery_event(EventKind.RECOVERY_STARTED, member, report))
            # This is a new recovery, so its counters are compared with zero.
            before = RecoveryReport(quorum_id=report.quorum_id, step=report.step)
        elif report.quorum_id < before.quorum_id or before.outcome is not RecoveryOutcome.FETCHING:
            # The report is about an older recovery, or about one whose end is known already.
            return []
        self._reports[member] = report
        for name, kind in COUNTER_EVENTS:
            # The bit length grows when a count reaches 1, 2, 4, 8 and so on.
            has_doubled = getattr(report, name).bit_length() > getattr(before, name).bit_length()
            if has_doubled:
                out.append(_recovery_event(kind, member, report))
        if report.outcome is not RecoveryOutcome.FETCHING:
            out.append(_recovery_event(EventKind.RECOVERY_ENDED, member, report))
        return out

    def mark_interrupted(self, member: MemberId, why: str) -> list[Effect]:
        """Mark the member's recovery as cut short if it is under way, since no report will follow.

        The lighthouse also calls this when the member's link closes. Reconnecting does not continue
        the recovery: a member that reconnects without state leaves its quorum.
        """
        report = self._reports.get(member)
        if report is None or report.outcome is not RecoveryOutcome.FETCHING:
            return []
        report = msgspec.structs.replace(report, outcome=RecoveryOutcome.CUT_SHORT, detail=why)
        self._reports[member] = report
        return [_recovery_event(EventKind.RECOVERY_ENDED, member, report)]

    def keep_only(self, roster: Roster) -> None:
        """Forget the recoveries that are over, of processes that are no longer in the roster."""
        for member, report in list(self._reports.items()):
            if roster.of(member) is None and report.outcome is not RecoveryOutcome.FETCHING:
                del self._reports[member]

    def status(self, member: MemberId) -> dict[str, object] | None:
        """Return the member's latest recovery as plain JSON values, or None if none is known."""
        report = self._reports.get(member)
        if report is None:
            return None
        return {
            "outcome": report.outcome.word,
            "step": report.step,
            "done_bytes": report.done_bytes,
            "total_bytes": report.total_bytes,
            "bytes_per_s": report.bytes_per_s,
            "seconds": round(report.seconds, 3),
            "donors": list(report.donors[:DONORS_MAX]),
            "retries": report.retries,
            "digest_errors": report.digest_errors,
            "transport": report.transport,
        }


def _recovery_event(kind: EventKind, member: MemberId, report: RecoveryReport) -> Publish:
    is_end = kind is EventKind.RECOVERY_ENDED
    event = JobEvent(
        kind=kind,
        replica_id=member.replica_id,
        incarnation=member.incarnation,
        quorum_id=str(report.quorum_id),
        step=report.step,
        donors=report.donors[:DONORS_MAX],
        done_bytes=report.done_bytes,
        total_bytes=report.total_bytes,
        seconds=round(report.seconds, 3),
        retries=report.retries,
        digest_errors=report.digest_errors,
        transport=report.transport,
        outcome=report.outcome.word if is_end else "",
        evidence=report.detail[:DETAIL_CHARS_MAX] if is_end else "",
    )
    return Publish(event)


def overview(
    state: JobState,
    roster: Roster,
    joiners: Collection[MemberId],
    recoveries: RecoveryTracker,
    now: float,
) -> dict[str, object]:
    """Return the job's status as plain JSON values, with a row for each process that sent Hello."""
    peers = list(roster.peers())
    rows = []
    for peer in peers:
        pause = state.paths.pause_of(peer.member.replica_id)
        row = _row(peer, _peer_state(peer, state, joiners), pause, now)
        row["recovery"] = recoveries.status(peer.member)
        rows.append(row)
    return {
        "epoch": state.quorums.epoch,
        "history": state.quorums.history,
        "quorum": str(state.quorums.current.id) if state.quorums.current else None,
        "members": sorted(rows, key=lambda row: str(row["replica_id"])),
        "quorum_members": [str(m) for m in state.quorums.current.member_ids]
        if state.quorums.current
        else [],
        "proposal": str(state.quorums.latest_proposal.id)
        if state.quorums.latest_proposal
        else None,
        "round": str(state.suspicions.round.id) if state.suspicions.round else None,
        "failures": state.suspicions.rounds_opened,
        "ended": state.quorums.ended,
        "expected_groups": max((peer.hello.expected_replicas for peer in peers), default=0),
    }


def _row(peer: Peer, peer_state: str, pause: Pause | None, now: float) -> dict[str, object]:
    beat = peer.heartbeat
    return {
        "replica_id": peer.member.replica_id,
        "incarnation": peer.member.incarnation,
        "state": peer_state,
        "host": peer.hello.store.rpartition(":")[0],
        "connected": peer.link is not None,
        "heard_s_ago": round(max(0.0, now - peer.last_seen_at), 3),
        "step": beat.step,
        # "step" is the job's step number. "steps" counts only what this process has committed.
        "steps": beat.steps,
        "holds_state": peer.holds_state,
        "phase": Phase(beat.phase).name.lower(),
        "activity": beat.activity.name.lower(),
        "activity_s": round(beat.activity_s, 3),
        "section": beat.section,
        "place": beat.place[:DETAIL_CHARS_MAX],
        # The script's loop will end after this step. It is 0 if that is not known.
        "last_step": beat.last_step,
        "releases": list(peer.hello.releases),
        # Why the lighthouse keeps the group out, or why the group has stopped trying to join.
        "kept_out_for": peer.kept_out_for or beat.stays_out_for or (pause.why if pause else ""),
        # Whether the group is catching up.
        "runs_along": beat.is_learner,
        "spent_ms": msgspec.structs.asdict(beat.spent),
    }


def _peer_state(peer: Peer, state: JobState, joiners: Collection[MemberId]) -> str:
    if peer.member in state.suspicions.suspects:
        return "suspect"
    if state.quorums.is_current(peer.member):
        return "leaving" if peer.member in state.leaving else "member"
    # The process is outside the quorum. A "joiner" is in line to enter it. "waiting" stands for any
    # other process, such as one that has left or was evicted, and is still in the roster.
    return "joiner" if peer.member in joiners else "waiting"
