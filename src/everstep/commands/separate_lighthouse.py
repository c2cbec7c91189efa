"""Runs `everstep lighthouse`. Unless it is given a token, it serves only its own user."""

import contextlib
import dataclasses
from collections.abc import Callable

from everstep.lighthouse.app import Lighthouse, serve
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.settings.config import LighthouseSettings


def serve_with_token(settings: LighthouseSettings, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGTERM or Ctrl-C. `on_ready` gets the address. Raises ConfigError."""
    has_own_token = settings.token is None
    if has_own_token:
        token = local_lighthouses.own_token().encode()
        settings = dataclasses.replace(settings, token=token, own_user_reads=True)
    with contextlib.ExitStack() as at_end:

        def announce(lighthouse: Lighthouse) -> None:
            if has_own_token:
                # The entry tells this user's workers and commands to use that token.
                entry = LocalLighthouse(url=lighthouse.url, job_id="default", is_separate=True)
                local_lighthouses.announce(entry)
                at_end.callback(local_lighthouses.forget, entry)
            on_ready(lighthouse.address)

        serve(settings, announce)
