"""What a person asks of a job: its quorum, its round, and how each process and its recovery are."""

from collections.abc import Collection

import msgspec

from everstep.core.lighthouse.lighthouse_state import JobState, Peer, Roster
from everstep.core.messages import Effect, Publish
from everstep.core.recovery import DETAIL_CHARS_MAX, DONORS_MAX, RecoveryOutcome, RecoveryReport
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import MemberId, Newest, Phase

MEMBERS_MAX = 10_000  # whose latest recovery is remembered; the one that began first goes first
COUNTS = (
    ("retries", EventKind.RECOVERY_RETRIED),
    ("digest_errors", EventKind.RECOVERY_DIGEST_ERROR),
)


class RecoveryBook:
    """The latest recovery of each member, made from the heartbeats.

    How many events a recovery makes is bounded whatever its donors do: one at its start, one at its end, and of retries
    and digest errors one each time that their count has doubled.
    """

    def __init__(self) -> None:
        self._reports: dict[MemberId, RecoveryReport] = Newest(MEMBERS_MAX)

    def heard(self, member: MemberId, report: RecoveryReport | None) -> list[Effect]:
        """A heartbeat's. O(1), and nothing at all in a step that goes well."""
        if report is None:
            return self.gone(member, "it says no more of it")
        out: list[Effect] = []
        before = self._reports.get(member)
        if before is None or report.quorum_id > before.quorum_id:
            out += [
                *self.gone(member, "it began another one"),
                _told(EventKind.RECOVERY_STARTED, member, report),
            ]
            before = RecoveryReport(quorum_id=report.quorum_id, step=report.step)
        elif report.quorum_id < before.quorum_id or before.outcome is not RecoveryOutcome.FETCHING:
            return []
        self._reports[member] = report
        for name, kind in COUNTS:
            if getattr(report, name).bit_length() > getattr(before, name).bit_length():
                out.append(_told(kind, member, report))
        if report.outcome is not RecoveryOutcome.FETCHING:
            out.append(_told(EventKind.RECOVERY_ENDED, member, report))
        return out

    def gone(self, member: MemberId, why: str) -> list[Effect]:
        """Nothing more will be heard of what it was fetching: without state it leaves its quorum with its link."""
        report = self._reports.get(member)
        if report is None or report.outcome is not RecoveryOutcome.FETCHING:
            return []
        report = msgspec.structs.replace(report, outcome=RecoveryOutcome.CUT_SHORT, detail=why)
        self._reports[member] = report
        return [_told(EventKind.RECOVERY_ENDED, member, report)]

    def status(self, member: MemberId) -> dict[str, object] | None:
        """Plain JSON values of the recovery that it is in, or was in last; None: it has had none that is known here."""
        report = self._reports.get(member)
        if report is None:
            return None
        fields = {
            name: getattr(report, name)
            for name in ("step", "done_bytes", "total_bytes", "bytes_per_s")
        }
        counts = {
            "retries": report.retries,
            "digest_errors": report.digest_errors,
            "transport": report.transport,
        }
        seconds, donors = round(report.seconds, 3), list(report.donors[:DONORS_MAX])
        return {
            "outcome": report.outcome.word,
            **fields,
            "seconds": seconds,
            "donors": donors,
            **counts,
        }


def _told(kind: EventKind, member: MemberId, report: RecoveryReport) -> Publish:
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
    recoveries: RecoveryBook,
    now: float,
) -> dict[str, object]:
    """Plain JSON values, with a row for each process that said Hello."""
    peers = list(roster.peers())
    rows = [
        {**_row(p, _standing(p, state, joiners), now), "recovery": recoveries.status(p.member)}
        for p in peers
    ]
    return {
        "epoch": state.epoch,
        "history": state.history,
        "quorum": str(state.current.id) if state.current else None,
        "members": sorted(rows, key=lambda row: str(row["replica_id"])),
        "quorum_members": [str(m) for m in state.current.member_ids] if state.current else [],
        "proposal": str(state.wanted.id) if state.wanted else None,
        "round": str(state.round.id) if state.round else None,
        "failures": state.failures,
        "ended": state.ended,
        "expected_groups": max((peer.hello.expected_replicas for peer in peers), default=0),
    }


def _row(peer: Peer, standing: str, now: float) -> dict[str, object]:
    beat = peer.heartbeat
    return {
        "replica_id": peer.member.replica_id,
        "incarnation": peer.member.incarnation,
        "state": standing,
        "host": peer.hello.store.rpartition(":")[0],
        "connected": peer.link is not None,
        "heard_s_ago": round(max(0.0, now - peer.heard_at), 3),
        "step": beat.step,
        "phase": Phase(beat.phase).name.lower(),
        "activity": beat.activity.name.lower(),
        "activity_s": round(beat.activity_s, 3),
        "section": beat.section,
        "releases": list(peer.hello.releases),
        "kept_out_for": peer.kept_out_for,
        "spent_ms": msgspec.structs.asdict(beat.spent),
    }


def _standing(peer: Peer, state: JobState, joiners: Collection[MemberId]) -> str:
    if peer.member in state.suspects:
        return "suspect"
    if state.is_current(peer.member):
        return "leaving" if peer.member in state.leaving else "member"
    return "joiner" if peer.member in joiners else "waiting"
