"""Starts a job on the test's own lighthouse, and waits for lines in its log or for its status."""

import re

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import job_status
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import start_agent, stderr_of
from tests.support.waiting import wait_until

# Importing a trainer on a busy machine takes minutes.
PATIENCE_S = 280.0
QUICK = ("--no-standby", "--ft-learned-timeout-floor", "1")


@pytest.fixture
def lighthouse():
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as running:
        yield target(lighthouse=running.address, job_id="plain")


def start(spawn, folder, lighthouse, *arguments):
    return start_agent(
        spawn,
        folder,
        "--lighthouse",
        lighthouse.url,
        "--rdzv-id",
        "plain",
        *arguments,
        as_typed=True,
    )


def wait_for(agent, pattern):
    def is_said():
        assert agent.is_alive() or re.search(pattern, stderr_of(agent)), agent.output()
        return re.search(pattern, stderr_of(agent))

    wait_until(is_said, PATIENCE_S, every_s=0.1)


def summary_when(lighthouse, is_wanted):
    found = []

    def is_there():
        found[:] = [job_status(lighthouse)["summary"]]
        return is_wanted(found[0])

    wait_until(is_there, PATIENCE_S, every_s=0.1)
    return found[0]
