"""Messages and quorums in the words of the transcripts."""

from everstep.core.messages import (
    Adopted,
    Diverged,
    Failed,
    Goodbye,
    Grant,
    Hello,
    MembersChange,
    Notice,
    Proposal,
    Ready,
    Refused,
    Switch,
    ToLighthouse,
    ToMember,
    Welcome,
)
from everstep.core.types import Quorum, Report


def fields(fields: dict[str, object]) -> str:
    return " ".join(f"{key}={value}" for key, value in fields.items())


def listed(quorum: Quorum) -> str:
    return f"{quorum.id}({' '.join(map(str, quorum.member_ids))})"


def reported(report: Report) -> str:
    state = (
        f"step {report.step} attempt {report.attempt} {report.phase.name}"
        if report.has_state
        else "no state"
    )
    vote = {None: "", True: " voted ok", False: " voted no"}[report.vote]
    where = f" in {report.quorum_id}" if report.quorum_id else ""
    return f"{report.member} {state}{vote}{where}{' unsettled' if report.is_unsettled and report.has_state else ''}"


def changed(change: MembersChange) -> str:
    base = f"{change.base}" if change.base else "all"
    return " ".join([base, *(f"+{m.id}" for m in change.added), *(f"-{m}" for m in change.removed)])


def described(message: ToLighthouse | ToMember) -> str:
    kind = type(message).__name__
    match message:
        case Hello(report):
            suspected_dead = (
                f" ({' '.join(map(str, message.suspected_dead))} gone, it seems)"
                if message.suspected_dead
                else ""
            )
            return f"{kind} {reported(report)}{suspected_dead}"
        case Ready(round_, report):
            return f"{kind} {round_}: {reported(report)}"
        case Adopted(quorum_id):
            return f"{kind} {quorum_id}"
        case Failed(quorum_id, peer):
            return f"{kind} {quorum_id} peer {peer}"
        case Diverged(quorum_id, _, is_odd):
            return f"{kind} {quorum_id}{' (has dropped its state)' if is_odd else ''}"
        case Goodbye(_, had_state):
            return f"{kind}{' (had the state)' if had_state else ''}"
        case Welcome(member):
            return f"{kind} {member}"
        case Proposal(quorum_id, members):
            return f"{kind} {quorum_id}: {changed(members)}"
        case Switch(quorum_id, members, first_lineage, initial_donor):
            start = f" starts {first_lineage}, state from {initial_donor}" if first_lineage else ""
            return f"{kind} {quorum_id}: {changed(members)}{start}"
        case Notice(round_, victims, cause):
            return f"{kind} {round_}: {cause.value} {' '.join(map(str, victims)) or 'nobody'}"
        case Grant(round_, quorum_id, members, step, attempt, action):
            return f"{kind} {round_} -> {quorum_id}: {changed(members)}; step {step} attempt {attempt} {action.name}"
        case Refused(code, _, _, incarnation):
            return f"{kind} {code.value}{f' (now #{incarnation})' if incarnation else ''}"
    return kind
