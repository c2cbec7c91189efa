"""Waits for the summary that a lighthouse gives of a job."""

from everstep.link.operate import job_status
from everstep.link.subscribe import target


def summary_when(run, lighthouse, is_wanted):
    found = {}

    def is_there():
        found.update(job_status(target(lighthouse=lighthouse.address, job_id="default"))["summary"])
        return is_wanted(found)

    run.until(lambda: (found and is_wanted(found)) or is_there())
    return found
