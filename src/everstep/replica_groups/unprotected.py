"""Logs how to enable fault tolerance, when a script starts its Manager without a lighthouse."""

import logging

from everstep.logs import announce
from everstep.settings.config import ManagerSettings

log = logging.getLogger("everstep")

_has_said_it = False


def say_if_unprotected(settings: ManagerSettings) -> None:
    """Log a line if there is no lighthouse, as under `python` or torchrun, once for all ranks."""
    global _has_said_it
    if settings.lighthouse is not None or settings.group.rank != 0 or _has_said_it:
        return
    _has_said_it = True
    announce(
        log,
        "this script runs without fault tolerance, since it has no lighthouse. To train through "
        "failures, start it with `everstep run --replica-groups auto`",
    )
