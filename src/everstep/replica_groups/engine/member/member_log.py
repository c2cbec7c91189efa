"""Writes the log lines for what the member's state machine reports.

The machine returns each record as a Log effect, and the MemberRuntime passes it here under the
machine's lock. Every record goes to the debug log. The records in core/member/log_records.py matter
to the user, and each also gets a sentence.
"""

import dataclasses
import logging

from everstep.core.member.follower import Follower
from everstep.core.member.learners import DropOutReason
from everstep.core.member.log_records import (
    DroppedOut,
    JoinedWithinIteration,
    Left,
    LeftBehind,
    NothingLeftToDo,
    OperatorNeeded,
    RoundDecided,
    RoundOpened,
)
from everstep.core.member.replica import Replica
from everstep.core.pause import Pause, follow_up_line, how_others_continued
from everstep.core.status.event_sentences import PLAIN_CAUSES
from everstep.core.types import Cause, Log, Quorum
from everstep.logs import JobLog, announce

_VERB_FOR_CAUSE = {
    Cause.LEFT: "left",
    Cause.WARMING_UP: "dropped out",
    Cause.STUCK: "is left behind",
}


@dataclasses.dataclass(frozen=True)
class _OpenRound:
    """A failure round under way, kept for the log line at its end."""

    notice: RoundOpened
    # This member's quorum when the Notice came.
    quorum: Quorum


class MemberLog:
    """Logs the records of one process's machine."""

    def __init__(self, log: JobLog, *, has_agent: bool) -> None:
        self._log = log
        self._has_agent = has_agent
        self._open_round: _OpenRound | None = None
        # The groups whose failure is logged, but not yet the pause that it has caused.
        self._lost: list[str] = []

    def write(self, record: Log, replica: Replica | Follower) -> None:
        """Log the record at debug level. If it matters to the user, also log it as a sentence."""
        if self._log.isEnabledFor(logging.DEBUG):
            member = replica.member
            text = " ".join(f"{name}={value}" for name, value in record.fields.items())
            extra = {"everstep": {"event": record.event, **record.fields, "member": str(member)}}
            self._log.debug("%s %s member=%s", record.event, text, member, extra=extra)
        match record:
            case NothingLeftToDo():
                announce(self._log, "%s", record.detail)
            case OperatorNeeded():
                self._log.warning("%s", record.why)
            case JoinedWithinIteration():
                self._log.warning(
                    "a group has waited %d steps for the beginning of an iteration, and joins "
                    "now. If your loop has several optimizers, use manager.current_step() to "
                    "choose which one steps",
                    record.steps,
                )
            case Left():
                consequence = "no other group remains, so the job ends"
                if record.others_stay:
                    consequence = "the others continue"
                announce(
                    self._log,
                    "this group leaves the job at step %d, as requested; %s",
                    record.step,
                    consequence,
                )
            case LeftBehind():
                self._log.warning(
                    "%s. The others continue without this group. It catches up if it makes "
                    "progress within %.0f s, and is killed otherwise",
                    record.detail,
                    record.grace_s,
                )
            case DroppedOut(reason=DropOutReason.LATE):
                self._log.info("this group drops out: %s", record.detail)
            case DroppedOut(stays_out=False):
                self._log.warning("this group cannot join, and will retry: %s", record.detail)
            case DroppedOut():
                self._log.error(
                    "this group cannot join, and will not retry until it is restarted: %s",
                    record.detail,
                )
            case RoundOpened() | RoundDecided():
                self._log_round(record, replica.quorum)

    def _log_round(self, record: RoundOpened | RoundDecided, quorum: Quorum | None) -> None:
        """Log which groups a failure round has removed. Under an agent, the agent logs that."""
        if self._has_agent or quorum is None:
            return
        if isinstance(record, RoundOpened):
            self._open_round = _OpenRound(record, quorum)
            return
        opening = self._open_round
        if opening is None:
            return
        self._open_round = None
        before = opening.quorum.member_ids
        lost = ", ".join(member.replica_id for member in before if not quorum.is_member(member))
        if lost:
            how = _VERB_FOR_CAUSE.get(opening.notice.cause, "died")
            others = how_others_continued(pause_s=None)
            is_wanted = opening.notice.cause in (Cause.LEFT, Cause.WARMING_UP)
            level = logging.INFO if is_wanted else logging.WARNING
            why = PLAIN_CAUSES.get(opening.notice.cause, opening.notice.detail)
            self._log.log(level, "group %s %s (%s); %s", lost, how, why, others)
            self._lost.append(lost)

    def write_pause(self, pause: Pause) -> None:
        """Log how long the failures that were logged last have held this group up."""
        if self._lost:
            self._log.info("%s", follow_up_line(", ".join(self._lost), pause.seconds))
            self._lost.clear()
