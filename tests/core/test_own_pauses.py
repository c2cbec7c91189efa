"""A lighthouse that has stood still (Ctrl-Z, a paused machine) gives all time to be heard (G1c)."""

from everstep.core.lighthouse.lighthouse import LinkMessage
from everstep.core.messages import Heartbeat
from everstep.core.rendezvous.node_messages import NodeHeartbeat, NodeHello, NodeSpec, StoreHosted
from everstep.core.rendezvous.rendezvous import RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage
from everstep.core.types import RendezvousRound
from tests.core.stage import Stage
from tests.core.test_strangers import Job

PAUSE_S = 100.0


def pause(stage):
    """Let the lighthouse stand still. Its timer then fires before it has read any message."""
    assert stage.lighthouse.next_deadline() is not None
    stage.now += PAUSE_S
    stage._lighthouse_did(stage.lighthouse.tick(stage.now))


def members_of(stage):
    return [member.replica_id for member in stage._disk.current.member_ids]


def test_answers_that_waited_to_be_read_count_for_their_round():
    job = Job("a", "b", "c", "d")
    job.do("hold b c", "kill d", "wait 0.1")
    pause(job)
    job.do("release b c")
    assert members_of(job) == ["a", "b", "c"]


def test_a_pause_counts_once_however_many_heartbeats_have_waited():
    job = Job("a", "b", "c")
    job.do("hold b", "kill c", "wait 0.1")
    job.now += PAUSE_S
    for _ in range(5):
        job._feed_lighthouse(LinkMessage(job.actors["a"].link, Heartbeat()))
        job.lighthouse.next_deadline()
    # b goes on sending heartbeats, but it never answers the round.
    for _ in range(6):
        job._feed_lighthouse(LinkMessage(job.actors["b"].link, Heartbeat()))
        job.do("wait 0.5")
    assert members_of(job) == ["a"]


def test_a_restarted_lighthouse_does_not_count_its_pause_against_a_member_that_is_on_its_way():
    job = Job("a", "b", "c")
    job.blackout()
    job.do("connect a c", "kill c", "wait 0.1")
    pause(job)
    job.do("wait 5", "connect b")
    assert members_of(job) == ["a", "b"]


def test_the_job_does_not_end_while_a_member_waits_to_be_heard_again():
    job = Job("a", "b")
    trained = job.held("b")
    job.do("disconnect b", "leave a", "kill a", "wait 1")
    pause(job)
    job.do("connect b")
    assert not job.record.ended
    assert job.held("b") == trained
    assert members_of(job) == ["b"]


def test_a_history_does_not_begin_without_a_group_whose_hello_has_waited_to_be_read():
    stage = Stage()
    for line in ("groups 2", "lighthouse start", "start a"):
        stage.run(line)
    pause(stage)
    stage.run("start b")
    assert members_of(stage) == ["a", "b"]


def test_nodes_that_nobody_listened_to_are_not_taken_for_dead_and_one_that_stays_silent_is() -> (
    None
):
    config = RendezvousConfig(group="0", life="a")
    machine = RendezvousMachine(config)
    for link, name in enumerate("ab", 1):
        spec = NodeSpec(node_id=name, nonce=name, min_nodes=3, max_nodes=3)
        machine.receive(NodeMessage(link, NodeHello(group="0", node=spec, is_joining=True)), 0.0)
    assert machine.next_deadline() is not None
    machine.tick(PAUSE_S)
    assert machine.status()["here"] == 2
    machine.receive(NodeMessage(1, NodeHeartbeat()), PAUSE_S)
    for _ in range(100):
        deadline = machine.next_deadline()
        assert deadline is not None
        machine.tick(deadline)
        if machine.status()["here"] != 2:
            break
    assert machine.status()["here"] != 2


def test_a_node_gets_its_time_to_open_the_store_though_the_lighthouse_was_stopped_meanwhile() -> (
    None
):
    machine = RendezvousMachine(RendezvousConfig(group="0", life="a"))
    for link, name in enumerate("ab", 1):
        spec = NodeSpec(node_id=name, nonce=name, min_nodes=2, max_nodes=2)
        machine.receive(NodeMessage(link, NodeHello(group="0", node=spec, is_joining=True)), 0.0)
    assert machine.next_deadline() is not None
    machine.tick(PAUSE_S)
    machine.receive(NodeMessage(1, StoreHosted(RendezvousRound(1, "a"), "a:1")), PAUSE_S)
    assert machine.status()["stage"] == "complete"
