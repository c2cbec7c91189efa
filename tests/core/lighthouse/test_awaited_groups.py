"""After a restart of all ranks, the lighthouse waits for group 0 only in a job that has one."""

import pytest

from everstep.core.lighthouse.lighthouse import LinkMessage
from everstep.core.messages import AskSetupHost, SendToNodes
from everstep.core.rendezvous.node_messages import EndReport, WorkersRunning
from tests.core.lighthouse.split_brain.staged_job import Job


@pytest.mark.parametrize(("name", "codes"), [("a", []), ("1", [92])], ids=["named", "numbered"])
def test_a_long_setup_ends_the_job_only_if_group_0_is_missing(name, codes):
    job = Job(name)
    running = WorkersRunning(("worker",), EndReport(group=name, no_progress_s=1800))
    job.lighthouse.receive(LinkMessage(1000, running), job.now)
    job.train(name)
    job.do("wait 1", f"kill {name}")
    effects = []
    for second in range(700):
        ask = LinkMessage(1001, AskSetupHost("host:2", name))
        effects += job.lighthouse.receive(ask, job.now + second)
    sent = [it.message for it in effects if isinstance(it, SendToNodes)]
    assert [it.ends_with for it in sent if getattr(it, "ends_with", None)] == codes
