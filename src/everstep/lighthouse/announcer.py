"""`everstep lighthouse --notify`: sends the alarms of all jobs that this lighthouse serves.

Unlike an agent, it can tell of a job whose nodes have all died. If agents name the same receiver,
each alarm is still sent once.
"""

import asyncio
import dataclasses
from typing import NoReturn

from everstep.core.status.alarms import ASK_S, Ask
from everstep.lighthouse.jobs import Jobs
from everstep.link.auth import Credentials
from everstep.link.dial import LinkTarget
from everstep.link.notify import Notification, Sender, explained
from everstep.settings.config import LighthouseSettings

# The summaries take at most this share of the server's time.
BUILD_SHARE = 0.01


async def announce(settings: LighthouseSettings, jobs: Jobs, address: str) -> NoReturn:
    """Notify until cancelled. People reach this lighthouse at `address`."""
    assert settings.notify is not None
    ask = Ask(
        receiver=settings.notify.digest,
        goodput_min=settings.notify_goodput,
        is_beside_lighthouse=True,
    )
    url = address if "://" in address else f"http://{address}"
    target = LinkTarget(url=url, credentials=Credentials(job_id="", token=settings.token))
    loop = asyncio.get_running_loop()
    sender = Sender(settings.notify)
    sender.start()
    try:
        while True:
            await asyncio.sleep(ASK_S)
            for job_id in jobs.names():
                # The job may have been dropped during the last pause.
                if job_id not in jobs.names():
                    continue
                began_at = loop.time()
                answer = jobs.alarms(job_id, ask)
                credentials = dataclasses.replace(target.credentials, job_id=job_id)
                of_job = dataclasses.replace(target, credentials=credentials)
                for alarm in answer.alarms:
                    sender.send(Notification(alarm, explained(answer.summary, of_job)))
                await asyncio.sleep(min(ASK_S, (loop.time() - began_at) / BUILD_SHARE))
    finally:
        sender.end()
