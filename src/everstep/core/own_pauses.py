"""Notices when the lighthouse itself has been paused, as after Ctrl-Z or on a suspended machine.

Messages wait in its sockets meanwhile. If it acted on its deadlines before reading them, it would
blame the groups for its own pause, and evict those that have answered in time. So the deadlines
are extended first (rule G4 of docs/internals/protocol.md). The failure detector extends its own.
"""

import math

from everstep.core.failure_detector import LATENESS_MIN_S

# An overloaded lighthouse is late for every call, so its deadlines would move as fast as its clock,
# and never pass. Therefore the time just after a pause never counts as another pause. That
# *cool-down* lasts as long as the pause did, and this long at most.
COOL_DOWN_MAX_S = 1.0


class OwnPauses:
    """Compares the time of each call of a state machine with the time that it has asked for."""

    def __init__(self) -> None:
        self._wake_at = math.inf
        self._last_called_at = -math.inf
        self._cool_down_until = -math.inf

    def expect_call(self, at: float | None) -> None:
        """Note the machine's next deadline. Without one, a pause harms nobody."""
        self._wake_at = math.inf if at is None else at

    def extension_s(self, now: float) -> float:
        """Note a call, and return by how much the deadlines must move. That is 0 without a pause.

        The result includes LATENESS_MIN_S to read the messages that have arrived meanwhile.
        """
        # A pause counts once, even if several calls follow before the overdue deadline is handled.
        paused_at = max(self._wake_at, self._last_called_at, self._cool_down_until)
        self._last_called_at = now
        if now - paused_at < LATENESS_MIN_S:
            return 0.0
        extension_s = now - paused_at + LATENESS_MIN_S
        self._wake_at = math.inf
        self._cool_down_until = now + min(extension_s, COOL_DOWN_MAX_S)
        return extension_s
