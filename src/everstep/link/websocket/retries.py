"""When and where a client tries again to open its link.

`LinkClient` (client.py) pauses between its tries, and the pauses grow. It waits for its first
link only for the target's connect timeout. Once it has had a link, it tries without a time limit.
"""

import dataclasses
import random
import time

from everstep.link.websocket.dial import LinkTarget
from everstep.link.websocket.outage_log import WARN_AFTER_S

# The pause between tries to connect begins at RETRY_FIRST_S and doubles up to RETRY_MAX_S.
RETRY_FIRST_S = 0.02
RETRY_MAX_S = 2.0
# This replaces RETRY_MAX_S if the client knows several addresses. A lighthouse that takes over
# from another may have to handle a failure at once, so its clients must find it quickly.
RETRY_MAX_OF_SEVERAL_S = 0.25
# After a link that has lived this long, the pauses begin at RETRY_FIRST_S again.
STABLE_LINK_S = 1.0
# Under failover the client also tries the job's other nodes, up to this many addresses in all.
URLS_MAX = 16


class FirstLinkWait:
    """The two deadlines of the wait for the first link: one to warn, and one to time out."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_at = time.monotonic() + timeout_s
        # The deadline that comes next. Tries and pauses are cut short at it.
        self.next_deadline = min(self.timeout_at, time.monotonic() + WARN_AFTER_S)

    def take_due_warning(self, now: float) -> bool:
        """Return True, once, when it is time to warn. Call this only before `timeout_at`."""
        if now < self.next_deadline:
            return False
        self.next_deadline = self.timeout_at
        return True


class Backoff:
    """The length of the pauses between tries."""

    def __init__(self) -> None:
        self._backoff_s = RETRY_FIRST_S

    def reset(self) -> None:
        self._backoff_s = RETRY_FIRST_S

    def next_pause_s(self, target: LinkTarget) -> float:
        """Return how long to pause now, and make the following pause longer."""
        pause_s = self._backoff_s * random.uniform(0.5, 1.0)
        longest_s = RETRY_MAX_OF_SEVERAL_S if len(target.urls) > 1 else RETRY_MAX_S
        self._backoff_s = min(self._backoff_s * 2, longest_s)
        return pause_s


def with_proxies(target: LinkTarget, proxies: tuple[str, ...]) -> LinkTarget:
    """Return `target` with `proxies` put in front of its addresses.

    Each proxy is given as HOST:PORT.
    """
    if not proxies:
        return target
    proxy_urls = [f"http://{proxy}" for proxy in proxies]
    urls = list(dict.fromkeys([*proxy_urls, *target.urls]))
    return dataclasses.replace(target, url=",".join(urls[:URLS_MAX]))
