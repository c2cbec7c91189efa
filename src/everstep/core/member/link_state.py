"""What a member's state machine (replica.py) knows of its link to the lighthouse.

On each new link the member sends Hello, and the lighthouse answers with Welcome or Refused. From
the Welcome until the link closes, the member sends heartbeats. The methods do no I/O, but return
effects for the machine's caller to carry out.
"""

import dataclasses

from everstep.core.branches import Gap
from everstep.core.member import replica_log
from everstep.core.member.log_records import OperatorNeeded
from everstep.core.messages import Effect, Refused, Send, ToLighthouse, Welcome


@dataclasses.dataclass
class LinkState:
    """Whether the link is up, when a heartbeat is due, and what the lighthouse has said on it."""

    is_up: bool = False
    # When the next heartbeat is due. It is None until a Welcome has come on this link.
    next_beat_at: float | None = None
    beat_interval_s: float = 0.0
    # The ranges of quorum ids that the lighthouse's journal does not cover (core/branches.py). They
    # come with the Welcome, and the member sends them back in each Hello.
    gaps: tuple[Gap, ...] = ()
    # If the lighthouse has refused the member as a stranger, this is why. Otherwise it is "".
    stranger_because: str = ""
    _last_warning: str = ""

    def send(self, message: ToLighthouse) -> list[Effect]:
        """Send the message, or drop it if the link is down: the next Hello is a full report."""
        return [Send(message)] if self.is_up else []

    def note_down(self) -> None:
        self.is_up = False
        self.next_beat_at = None

    def note_welcome(self, welcome: Welcome, now: float) -> None:
        self.gaps = welcome.gaps
        self.stranger_because = ""
        self.beat_interval_s = welcome.heartbeat_interval_s
        self.schedule_beat(now)

    @property
    def is_welcomed(self) -> bool:
        return self.next_beat_at is not None

    def is_beat_due(self, now: float) -> bool:
        return self.next_beat_at is not None and now >= self.next_beat_at

    def schedule_beat(self, now: float) -> None:
        self.next_beat_at = now + self.beat_interval_s

    def on_refused_as_stranger(self, message: Refused) -> list[Effect]:
        """Handle a refusal by a lighthouse that does not know this member's state or quorum.

        The lighthouse closes the link. The member keeps its state, and trains on if it can.

        An ordinary Hello does not carry the member's whole quorum. After this refusal, the next
        Hello carries it, and the lighthouse may then accept it. So the user is warned only when the
        same refusal comes twice.
        """
        out: list[Effect] = [replica_log.refused(message)]
        # The reason must not be "", which means that the member was not refused.
        reason = message.detail or message.code.value
        if reason == self.stranger_because:
            out += self.warn(reason)
        self.stranger_because = reason
        return out

    def warn(self, text: str) -> list[Effect]:
        """Warn the operator, unless the last warning had the same text."""
        if text == self._last_warning:
            return []
        self._last_warning = text
        return [OperatorNeeded("operator needed", {"why": text}, why=text)]
