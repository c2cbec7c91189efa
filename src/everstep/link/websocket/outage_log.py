"""Logs why a client has no link, without repeating itself.

`LinkClient` (client.py) reports each opened link, each lost link and each failed try here, on
the link's thread. People get one warning if a lost link stays down, and one when it is back.
"""

import logging
import time

from everstep.link.websocket.dial import LinkTarget

# A warning is logged once a lost link has been down for this long. retries.py waits as long before
# it warns about the first link, since the lighthouse may be starting together with this process.
WARN_AFTER_S = 2.0

log = logging.getLogger("everstep.link")


class OutageLog:
    """What one client has logged since it last had a link."""

    def __init__(self) -> None:
        self._why_no_link = ""
        # After a link is lost, this is when to warn that the lighthouse is gone, unless it is back.
        self._warn_of_loss_at: float | None = None
        self._has_warned_of_loss = False

    def link_opened(self) -> None:
        self._why_no_link = ""
        self._warn_of_loss_at = None
        if self._has_warned_of_loss:
            self._has_warned_of_loss = False
            log.warning("the lighthouse is back")

    def link_closed(self) -> None:
        self._warn_of_loss_at = time.monotonic() + WARN_AFTER_S

    def no_link(self, target: LinkTarget, reason: str, *, is_warning: bool) -> None:
        """Log why there is no link. Warn once if a lost link stays down for WARN_AFTER_S.

        The caller sets `is_warning` for a refusal by the lighthouse that people should see at once.
        """
        if reason != self._why_no_link:
            level = logging.WARNING if is_warning else logging.DEBUG
            log.log(level, "not connected to the lighthouse at %s: %s", target.url, reason)
        self._why_no_link = reason
        if self._warn_of_loss_at is not None and time.monotonic() >= self._warn_of_loss_at:
            self._warn_of_loss_at = None
            self._has_warned_of_loss = True
            log.warning(
                "the lighthouse at %s is unreachable (%s). This process continues, and reconnects "
                "when it is back; until then no failure is handled",
                target.url,
                reason,
            )

    def unreachable_message(self, target: LinkTarget, how_long: str) -> str:
        """Return the text for a client that has had no link so far, with the latest reason."""
        return (
            f"no lighthouse at {target.url} {how_long} ({self._why_no_link}): "
            f"start one with `everstep lighthouse`, or correct {target.named_by}"
        )
