"""The line with which a job without replica groups ends: its steps, failures and goodput."""

import dataclasses
import logging

from everstep.core.status.explanation import at_the_end
from everstep.errors import EverstepError
from everstep.link.operate import job_status
from everstep.link.websocket.dial import LinkTarget

REQUEST_TIMEOUT_S = 2.0

log = logging.getLogger("everstep.launcher")


def log_summary(target: LinkTarget) -> None:
    """Log the job's summary. The lighthouse is asked, since this node may have been a spare."""
    try:
        status = job_status(dataclasses.replace(target, connect_timeout_s=REQUEST_TIMEOUT_S))
    except EverstepError as error:
        log.debug("the lighthouse has no summary of the job: %s", error)
        return
    if line := at_the_end(status["summary"]):
        log.info("%s", line)
