"""Asks the lighthouse of another job whether that job still trains.

A starting worker asks this if that job has used the same checkpoint folder. The job may have ended
long ago, and its addresses may belong to anybody by now. So the question carries no token. It names
the id of the job's history, which is random, and known only to those who can read the job's status
or its checkpoints' folder.
"""

import contextlib
import http.client
import queue
import time
from collections.abc import Sequence
from urllib.parse import urlencode, urlsplit

from everstep.errors import ConfigError
from everstep.link.api.http_requests import connect
from everstep.link.websocket.dial import LinkTarget
from everstep.net.threads import start_daemon

# The answer of /healthz?history=NAME if a connected group holds that history's state.
TRAINS = "trains\n"
# The timeout for all answers. It delays a worker's start if the other job's machines are off.
ANSWER_TIMEOUT_S = 2.0
ASKED_MAX = 16


def where_it_trains(history: str, urls: Sequence[str], own: LinkTarget) -> str | None:
    """Return one of `urls` whose lighthouse confirms that this history is still training.

    None means that none has confirmed in time, which does not prove that the job has ended. `own`
    is this job's target, of which only the settings for TLS are used.
    """
    answers: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def ask(url: str) -> None:
        answers.put(url if _confirms(url, history, own) else None)

    asked = urls[:ASKED_MAX]
    # The lookup of a name has no timeout, so nobody waits for these threads.
    for url in asked:
        start_daemon("everstep-liveness", ask, url)
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    with contextlib.suppress(queue.Empty):
        for _ in asked:
            if found := answers.get(timeout=max(0.0, deadline - time.monotonic())):
                return found
    return None


def _confirms(url: str, history: str, own: LinkTarget) -> bool:
    try:
        path = f"{urlsplit(url).path}/healthz?{urlencode({'history': history})}"
        with contextlib.closing(connect(own, url, ANSWER_TIMEOUT_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read(len(TRAINS)) == TRAINS.encode()
    except OSError, ValueError, http.client.HTTPException, ConfigError:
        return False
