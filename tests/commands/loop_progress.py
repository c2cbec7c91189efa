"""A lighthouse whose only member has reported its position in a loop over epochs."""

import contextlib

import msgspec

from everstep.core.messages import LoopProgress, Switch
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.lighthouse.server import expect, lighthouse
from tests.link.parties import Party, hello
from tests.support.waiting import wait_until

IN_EPOCH_3 = LoopProgress(epoch=3, epochs=10)


@contextlib.contextmanager
def job_that_reports(beat):
    """Give a lighthouse whose one member has sent this heartbeat."""
    with lighthouse(heartbeat_timeout_s=600.0) as running, Party(running.url) as party:
        party.events.expect("open")
        party.client.send(msgspec.structs.replace(hello("a"), expected_replicas=1))
        expect(party, Switch)
        party.client.send(beat)
        target = LinkTarget(url=running.url, credentials=Credentials(job_id="job"))
        wait_until(lambda: job_status(target)["summary"]["step"] == beat.step)
        yield running
