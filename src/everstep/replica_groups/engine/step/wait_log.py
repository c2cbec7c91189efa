"""Logs what a step waits for. Most waits are healthy, so only a long one is a warning."""

from everstep.logs import JobLog, announce

SAY_AFTER_S = 1.0
# A group that starts or rejoins waits for a few steps of the others, and each may take a minute.
WARN_AFTER_S = 300.0


class WaitLog:
    """Logs a wait's reason after SAY_AFTER_S, and as a warning after WARN_AFTER_S."""

    def __init__(self, log: JobLog) -> None:
        self._log = log
        # Ranks of uneven speed wait for the same thing in every step, and say so once.
        self._said = ""
        # The reason and the beginning of the latest wait that has got its warning.
        self._warned: tuple[str, float] | None = None

    def note(self, why: str, since: float, now: float) -> None:
        """Take note that the wait which began at `since` still lasts."""
        if now - since >= WARN_AFTER_S and self._warned != (why, since):
            self._warned = (why, since)
            self._said = why
            self._log.warning("waiting for %.0f min: %s", (now - since) / 60, why)
        elif now - since >= SAY_AFTER_S and why != self._said:
            self._said = why
            announce(self._log, "waiting: %s", why)
