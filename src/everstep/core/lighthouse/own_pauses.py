"""Notices when the lighthouse itself has stood still, as after Ctrl-Z or on a paused machine.

Messages wait in its sockets meanwhile. If it acted on its deadlines before reading them, it would
blame the groups for its own pause, and evict those that have answered in time. So the deadlines
are extended first (rule G1c of docs/protocol.md). The failure detector extends its own.
"""

import math

from everstep.core.lighthouse.failure_detector import LATENESS_MIN_S


class OwnPauses:
    """Compares the time of each call of a state machine with the time that it has asked for."""

    def __init__(self) -> None:
        self._wake_at = math.inf
        self._last_called_at = -math.inf

    def expect_call(self, at: float | None) -> None:
        """Note the machine's next deadline. Without one, a pause harms nobody."""
        self._wake_at = math.inf if at is None else at

    def extension_s(self, now: float) -> float:
        """Note a call, and return by how much the deadlines must move. That is 0 without a pause.

        The result includes LATENESS_MIN_S to read the messages that have arrived meanwhile.
        """
        # A pause counts once, even if several calls follow before the overdue deadline is handled.
        lateness = now - max(self._wake_at, self._last_called_at)
        self._last_called_at = now
        if lateness < LATENESS_MIN_S:
            return 0.0
        self._wake_at = math.inf
        return lateness + LATENESS_MIN_S
