"""Lets `everstep run` launch a script that uses torchft itself, with torchft's own lighthouse.

The agent may take TORCHFT_LIGHTHOUSE for `--lighthouse`, but cannot use torchft's server. So at
startup it checks which kind answers there, and hosts its own lighthouse if it is torchft's.
"""

import contextlib
import dataclasses
import itertools
import logging
import socket
import time
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from everstep.launcher.config.options import TORCHFT_LIGHTHOUSE
from everstep.launcher.config.settings import JobSettings, settings_of
from everstep.link.websocket import torchft_lighthouse
from everstep.settings.worker_environment import LIGHTHOUSE_ERROR

# This is how long torchft itself waits for its lighthouse by default.
_START_TIMEOUT_S = 60.0
_RETRY_S = 1.0

log = logging.getLogger("everstep.launcher")


def without_torchfts_lighthouse(
    settings: JobSettings, arguments: Sequence[str], environ: Mapping[str, str]
) -> JobSettings:
    """Return the settings, but leave TORCHFT_LIGHTHOUSE to the workers if torchft answers there."""
    url = (settings.endpoints.lighthouse or "").partition(",")[0]
    is_from_variable = settings.options.origin("lighthouse") == TORCHFT_LIGHTHOUSE
    # torchft's lighthouse has no TLS.
    if not is_from_variable or not url.startswith("http://"):
        return settings
    _wait_until_listening(url)
    if not torchft_lighthouse.is_seen_at(url):
        return settings
    log.info("%s is torchft's lighthouse, so this node starts its own", url)
    alone = settings_of(arguments, {**environ, TORCHFT_LIGHTHOUSE: ""})
    # A script that uses Everstep would train apart from the other groups, so it raises this error.
    environment = {**settings.environment, LIGHTHOUSE_ERROR: torchft_lighthouse.message(url)}
    return dataclasses.replace(alone, environment=environment)


def _wait_until_listening(url: str) -> None:
    """Wait for a lighthouse that is started together with this node.

    A timeout is not an error here, since the agent reports an unreachable lighthouse later.
    """
    parts = urlsplit(url)
    deadline = time.monotonic() + _START_TIMEOUT_S
    for tries in itertools.count():
        with contextlib.suppress(OSError):
            socket.create_connection((parts.hostname, parts.port or 80), _RETRY_S).close()
            return
        if time.monotonic() > deadline:
            return
        if tries == 0:
            log.info("waiting for the lighthouse at %s (%s)", url, TORCHFT_LIGHTHOUSE)
        time.sleep(_RETRY_S)
