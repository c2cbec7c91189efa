"""The end of a job with failover is told once, though the lighthouse moves while the agents end."""

import contextlib
import logging

import pytest

from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.launcher.hosting.embedded import target_of
from everstep.launcher.reports.notifier import Notifier
from everstep.link.operate import job_status
from tests.launcher.failover.local_agents import DEADLINE_S, agents, party
from tests.support.waiting import wait_until
from tests.support.webhook import webhook

__all__ = ["agents"]

pytestmark = pytest.mark.soak


def knows_no_job(target):
    try:
        job_status(target)
    except ConfigError:
        return True
    except LighthouseUnreachable:
        pass
    return False


@pytest.mark.parametrize(("is_known", "told"), [(True, 0), (False, 1)])
def test_a_successor_that_knows_no_job_does_not_make_every_agent_tell_of_the_end(
    agents, caplog, is_known, told
):
    """If the former lighthouse knew of the end, it has had the notification sent."""
    caplog.set_level(logging.DEBUG, "everstep.notify")
    first, *others = (agents.start() for _ in range(3))
    with webhook() as hook:
        settings = agents.settings(f"--replica-groups auto --notify {hook.url}")
        with contextlib.ExitStack() as stack:
            with party(first.url):
                agents.until_voters(first, [first, *others])
                for access in others:
                    target = target_of(settings, access.url)
                    notifier = Notifier(settings, target, hosted=lambda: None)
                    stack.enter_context(notifier.running())
                    notifier.group_ended(0, "", is_known=is_known)
                wait_until(
                    lambda: caplog.text.count("position in the notification order") >= 2, DEADLINE_S
                )
            agents.end(first)
            wait_until(lambda: knows_no_job(target), DEADLINE_S)
        assert len(hook.texts("ended")) == told
