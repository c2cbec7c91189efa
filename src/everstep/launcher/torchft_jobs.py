"""Lets `everstep run` launch a script that uses torchft itself, with torchft's own lighthouse."""

import dataclasses
import logging
from collections.abc import Mapping, Sequence

from everstep.launcher.config.options import TORCHFT_LIGHTHOUSE
from everstep.launcher.config.settings import JobSettings, settings_of
from everstep.link.websocket import torchft_lighthouse

log = logging.getLogger("everstep.launcher")


def without_torchfts_lighthouse(
    settings: JobSettings, arguments: Sequence[str], environ: Mapping[str, str]
) -> JobSettings:
    """Return the settings, but leave TORCHFT_LIGHTHOUSE to the workers if torchft answers there."""
    url = (settings.endpoints.lighthouse or "").partition(",")[0]
    is_from_variable = settings.options.origin("lighthouse") == TORCHFT_LIGHTHOUSE
    if not is_from_variable or not torchft_lighthouse.is_seen_at(url):
        return settings
    log.warning(
        "%s. This node starts a lighthouse of its own, so it finds other groups only if the script "
        "uses torchft itself",
        torchft_lighthouse.message(url),
    )
    alone = settings_of(arguments, {**environ, TORCHFT_LIGHTHOUSE: ""})
    return dataclasses.replace(alone, environment=settings.environment)
