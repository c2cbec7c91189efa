"""Builds the longer log records of a member's state machine, so that its rules stay short.

replica.py and link_state.py return these records as effects. Each goes to the debug log. For those
whose class is in log_records.py, the user is also shown a sentence.
"""

from everstep.core.member.learners import DropOutReason
from everstep.core.member.log_records import DroppedOut, NothingLeftToDo, RoundDecided, RoundOpened
from everstep.core.member.replica_events import CollectiveFailed
from everstep.core.messages import Grant, Notice, Refused
from everstep.core.recovery import RecoveryPlan
from everstep.core.types import Log, MemberId, Quorum


def round_opened(notice: Notice) -> RoundOpened:
    fields: dict[str, object] = {
        "round": str(notice.round),
        "cause": notice.cause.value,
        "victims": ",".join(map(str, notice.victims)) or "none",
        "detail": notice.detail,
    }
    return RoundOpened("notice", fields, cause=notice.cause, detail=notice.detail)


def round_decided(
    grant: Grant, quorum: Quorum, *, step: int, attempt: int, action_name: str
) -> RoundDecided:
    fields: dict[str, object] = {
        "round": str(grant.round),
        "quorum": str(quorum.id),
        "members": len(quorum.members),
        "step": step,
        "attempt": attempt,
        "action": action_name,
    }
    return RoundDecided("granted", fields)


def settled(quorum: Quorum, rank: int | None, plan: RecoveryPlan, *, must_recover: bool) -> Log:
    fields: dict[str, object] = {
        "quorum": str(quorum.id),
        "rank": rank,
        "step": plan.lineage.step,
        "members": ",".join(quorum.first_names),
    }
    if must_recover and rank is not None:
        fields["state_from"] = str(quorum.members[plan.source_of[rank]].id)
    return Log("settled", fields)


def collective_failed(event: CollectiveFailed, peer: MemberId | None) -> Log:
    fields: dict[str, object] = {
        "quorum": str(event.quorum_id),
        "peer": str(peer),
        "detail": event.detail,
    }
    return Log("collective failed", fields)


def dropped_out(reason: DropOutReason, detail: str, *, stays_out: bool) -> DroppedOut:
    fields: dict[str, object] = {"reason": reason.name.lower(), "detail": detail}
    return DroppedOut("dropped out", fields, reason=reason, detail=detail, stays_out=stays_out)


def refused(message: Refused) -> Log:
    return Log("refused", {"code": message.code.value, "detail": message.detail})


def nothing_left_to_do(detail: str) -> NothingLeftToDo:
    return NothingLeftToDo("nothing left to do", {"detail": detail}, detail=detail)
