"""A lighthouse that has been paused (Ctrl-Z, a paused machine) gives all time to be heard (G4)."""

import dataclasses

import pytest

from everstep.core.lighthouse.lighthouse import LinkMessage
from everstep.core.lighthouse.successor import Successor
from everstep.core.messages import Heartbeat, Persist
from everstep.core.rendezvous.node_messages import (
    WorkersRunning,
)
from tests.core.lighthouse.split_brain.staged_job import Job, evicted_and_the_record_is_lost
from tests.core.stage import Stage

PAUSE_S = 100.0


def pause(stage):
    """Let the lighthouse pause. Its timer then fires before it has read any message."""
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


def test_a_long_pause_counts_though_it_begins_right_after_a_short_one():
    job = Job("a", "b", "c")
    job.do("hold b", "kill c", "wait 0.1")
    job.now = job.lighthouse.next_deadline() + 0.06
    job._lighthouse_did(job.lighthouse.tick(job.now))
    pause(job)
    job.do("release b")
    assert members_of(job) == ["a", "b"]


def test_a_pause_counts_once_however_many_heartbeats_have_waited():
    job = Job("a", "b", "c")
    job.do("hold b", "kill c", "wait 0.1")
    job.now += PAUSE_S
    for _ in range(5):
        job._feed_lighthouse(LinkMessage(job.actors["a"].link, Heartbeat()))
        job.lighthouse.next_deadline()
    # b keeps sending heartbeats, but it never answers the round.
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


def test_after_a_failover_and_a_pause_a_member_that_is_known_to_live_gets_its_time_to_connect():
    job = Job("a", "b")
    job.do("lighthouse crash")
    job.lighthouse = Successor(job._config, job.record)
    job._lighthouse_did(job.lighthouse.start(job.now))
    pause(job)
    job._feed_lighthouse(LinkMessage(900, WorkersRunning(workers=("a/1", "b/2"))))
    job.do("connect a", "wait 4", "connect b")
    assert members_of(job) == ["a", "b"]


@pytest.mark.parametrize("lag_s", [0.07, 0.2, 1.0, 3.0])
def test_a_lighthouse_that_is_always_late_still_comes_to_its_deadlines(lag_s):
    stage = Stage()
    for line in ("groups 2", "lighthouse start", "start a"):
        stage.run(line)
    timeout_s = stage._config.join_timeout_s
    while stage._disk.current is None:
        assert stage.now < 4 * timeout_s
        stage._feed_lighthouse(LinkMessage(stage.actors["a"].link, Heartbeat()))
        # In a job of many groups, some deadline is always about to pass.
        stage.lighthouse._own_pauses.expect_call(stage.now)
        stage.now += lag_s
        stage._lighthouse_did(stage.lighthouse.tick(stage.now))


class JobWithFullDisk(Job):
    """While `held_back` is a list, it gets the first Persist and all effects after that."""

    held_back = None

    def _lighthouse_did(self, effects):
        for effect in effects:
            if self.held_back is not None and (self.held_back or isinstance(effect, Persist)):
                self.held_back.append(effect)
            else:
                super()._lighthouse_did([effect])


def test_members_whose_notice_has_waited_for_the_disk_get_their_time_to_answer():
    job = JobWithFullDisk("a", "b", "c", "d")
    job.held_back = []
    job.do("start e", "kill d", "wait 7")
    effects, job.held_back = job.held_back, None
    job._lighthouse_did(effects)
    job.do("wait 0")
    assert members_of(job) == ["a", "b", "c"]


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


def test_the_last_member_still_waits_for_a_successor_after_a_pause():
    job = Job("a")
    member = job.actors["a"].replica
    member.config = dataclasses.replace(member.config, drain_grace_s=20.0)
    # The lighthouse learns the grace from a Hello.
    job.do("disconnect a", "connect a", "drain_group a", "wait 1")
    pause(job)
    job.train("a")
    assert not member.departure.has_left


def test_after_a_lost_record_a_pause_does_not_end_the_wait_for_newer_state():
    job = evicted_and_the_record_is_lost()
    pause(job)
    job.ask("b", "a'")
    assert job.record.current is None
