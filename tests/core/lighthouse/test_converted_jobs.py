"""A converted job of the previous release is refused by name."""

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import LinkMessage
from everstep.core.messages import AskSetupHost, Heartbeat, LoopProgress, Send, SendToNodes
from everstep.core.mixed_releases import CONVERTED_JOB_REFUSAL
from everstep.core.rendezvous.node_messages import EndReport, WorkersRunning
from tests.core.lighthouse.split_brain.staged_job import Job

IN_EPOCH = Heartbeat(step=1, loop=LoopProgress(epoch=1, epochs=3))
CONVERTED = Heartbeat(step=1, setup_at="host:2")
AGENTS_LINK = 1000


def answers(job, release, beat):
    """Return the refusals and the ends of the job that two such heartbeats bring."""
    (peer,) = job.lighthouse._roster.peers()
    peer.hello = msgspec.structs.replace(peer.hello, releases=(release,))
    event = LinkMessage(peer.link, beat)
    effects = [it for _ in range(2) for it in job.lighthouse.receive(event, job.now)]
    messages = [it.message for it in effects if isinstance(it, Send | SendToNodes)]
    return [it for it in messages if CONVERTED_JOB_REFUSAL.encode() in msgspec.msgpack.encode(it)]


@pytest.mark.parametrize(
    ("release", "beat", "is_refused"),
    [
        ("0.10.0", CONVERTED, True),
        ("0.10.0", IN_EPOCH, True),
        ("0.10.0", Heartbeat(step=1, patience_s=600.0), False),
        ("0.11.0", IN_EPOCH, False),
    ],
    ids=["converted", "manager.epochs()", "a trainer with a timeout", "sampler.epochs()"],
)
def test_a_running_group_is_known_by_its_heartbeat(release, beat, is_refused):
    assert bool(answers(Job("a"), release, beat)) == is_refused


def test_a_group_with_an_agent_is_stopped_once_by_that_so_that_it_can_save():
    job = Job("a")
    running = WorkersRunning(("worker",), EndReport(group="a"))
    job.lighthouse.receive(LinkMessage(AGENTS_LINK, running), job.now)
    (incident,) = answers(job, "0.10.0", CONVERTED)
    assert incident.ends_with == 90


def test_a_script_in_its_setup_is_refused_before_its_hello():
    job = Job("a")
    (answer,) = job.lighthouse.receive(LinkMessage(1001, AskSetupHost()), job.now)
    assert (answer.message.detail, answer.links) == (CONVERTED_JOB_REFUSAL, (1001,))
