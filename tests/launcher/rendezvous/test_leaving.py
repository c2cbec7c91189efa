"""An agent's link to the rendezvous says that it leaves before it closes."""

import logging
import sys
import time

from everstep.launcher.group_rendezvous import GroupRendezvous
from everstep.launcher.health.exclusion import NodeHealth
from everstep.launcher.workers.store_host import StoreHost
from everstep.lighthouse.app import Lighthouse
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from tests.launcher.config.typed import settings
from tests.support.waiting import wait_until

DEADLINE_S = 20.0


def test_a_node_that_leaves_between_rounds_does_not_count_as_lost(caplog):
    caplog.set_level(logging.INFO, "everstep")
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="job", role="node"))
        health, stores = NodeHealth("", failures_max=3), StoreHost({}, print)
        node = GroupRendezvous(settings(), "", target, print, health=health, stores=stores)
        node.start()
        assert node.wait_changed(lambda _: node.is_registered, DEADLINE_S)
        # A busy machine may interrupt a thread at any call.
        sys.setprofile(lambda *_: time.sleep(0.005))
        node.leave("for a repair")
        sys.setprofile(None)
        node.wait_left()
        wait_until(lambda: "node gone" in caplog.text, DEADLINE_S)
    assert "for a repair" in caplog.text
