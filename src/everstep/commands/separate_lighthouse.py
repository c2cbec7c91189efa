"""Runs `everstep lighthouse`. Unless it is given a token, it serves only its own user."""

import contextlib
import dataclasses
from collections.abc import Callable

from everstep.lighthouse.app import Lighthouse, serve
from everstep.link.discovery import local_lighthouses
from everstep.settings.config import LighthouseSettings


def serve_with_token(settings: LighthouseSettings, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGTERM or Ctrl-C. `on_ready` gets the address. Raises ConfigError."""
    token = ""
    if settings.token is None:
        token = local_lighthouses.separate_token(settings.port)
        settings = dataclasses.replace(settings, token=token.encode(), own_user_reads=True)
    with contextlib.ExitStack() as at_end:

        def announce(lighthouse: Lighthouse) -> None:
            if token:
                # No later lighthouse takes the place of one at a random port.
                keeps_token = settings.port != 0
                at_end.enter_context(
                    local_lighthouses.announced_separate(
                        lighthouse.url, token, keeps_token=keeps_token
                    )
                )
            on_ready(lighthouse.address)

        serve(settings, announce)
