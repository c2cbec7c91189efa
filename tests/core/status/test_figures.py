"""The figures in the log and the status are those that a person with a stopwatch would have."""

import msgspec
import pytest

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.messages import Heartbeat, SendToNodes
from everstep.core.rendezvous.node_messages import Incident, WorkersFailed
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.summary import summary
from tests.core.agent_stage import AgentStage
from tests.core.status.statuses import died, job, joined, member, seen


class Job(AgentStage):
    """The groups a and b have made one step."""

    def __init__(self):
        super().__init__()
        self.tracker = GroupTracker()
        self.log = []
        self.do("groups 2; agents a b; lighthouse start; start a b; build a b; recover b")
        self.do("step a b; doing a computing; wait 1")

    def do(self, commands):
        for command in commands.split(";"):
            self.run(command)

    def do_look(self, name):
        """Its training thread asks for its next move."""
        replica = self.actors[name].replica
        replica.choose_account(replica.next_move(), self.now)

    def do_restart(self, name, step="0"):
        """Its agent reports that it starts the group again."""
        failed = WorkersFailed(
            group=name, what="it died", then="restart 1", is_restarted=True, step=int(step)
        )
        self._say(name, failed)

    def do_saved(self, name):
        self.actors[name].up.append(Heartbeat(step=1, saved_s_ago=0.1))

    def rebuild(self, seconds):
        self.do(f"look a; doing a waiting; wait {seconds}; build a; doing a computing; look a")
        self.do("wait 0.5")

    def _lighthouse_did(self, effects):
        for effect in effects:
            if isinstance(effect, Publish):
                self.tracker.record_event(msgspec.structs.replace(effect.event, at=self.now))
            elif isinstance(effect, SendToNodes) and isinstance(effect.message, Incident):
                self.log.append(effect.message.text)
        super()._lighthouse_did(effects)

    @property
    def shown(self):
        assert self.lighthouse is not None
        status = self.lighthouse.status(self.now) | {"rendezvous": {}, "excluded_nodes": {}}
        return summary("job", status, self.tracker, self.now)

    @property
    def steps(self):
        return self.shown["step"], [group["step"] for group in self.shown["groups"]]


def test_the_pause_for_a_lost_node_has_the_wait_for_it_and_the_new_connections():
    played = Job()
    played.do("doing a waiting; vanish b; agent_down b; wait 2.1")
    played.rebuild(0.5)
    continued = "others went on after 2.6 s, 0 steps lost"
    assert played.log == [f"group b died (its node cannot be reached); {continued}"]
    assert played.shown["incidents"][0]["text"].endswith(continued)


def test_in_a_long_step_a_death_is_logged_soon_and_the_computing_is_no_pause():
    played = Job()
    played.do("kill b; ended b/2 SIGKILL; restart b; wait 3")
    assert played.log == ["it died; others continue, 0 steps lost; restart 1"]
    played.do("wait 10")
    played.rebuild(4)
    assert played.log[1:] == ["without group b, others went on after 4.0 s, 0 steps lost"]


def test_a_job_without_a_checkpoint_is_promised_none_and_shows_the_step_of_its_death():
    played = Job()
    played.do("kill b; ended b/2 SIGKILL; restart b; kill a; ended a/1 SIGKILL; restart a 60")
    assert played.log[0] == "it died; restart 1"
    assert "no checkpoint is known, so the job restarts from step 0" in played.log[1]
    assert played.steps == (60, [60, 1])


def test_a_checkpoint_stays_known_though_the_next_start_dies_before_it_tells_of_it():
    played = Job()
    played.do("saved a; kill b; ended b/2 SIGKILL; restart b; kill a; ended a/1 SIGKILL")
    played.do("restart a 60; start a b; wait 1")
    played.do("kill b; ended b/4 SIGKILL; restart b; kill a; ended a/3 SIGKILL; restart a 60")
    assert sum("resumes from the newest checkpoint" in line for line in played.log) == 2, played.log


def test_a_group_that_has_left_shows_the_step_at_which_it_left():
    played = Job()
    played.do("step a b; drain b; step a b; leave b; build a; step a; wait 1")
    assert played.steps == (4, [4, 3])


def test_a_stopped_job_shows_its_last_step():
    played = Job()
    played.do("step a b; drain a; drain b; wait 70; step a b; leave a; leave b")
    assert played.steps == (3, [3, 3])


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_group_is_back_only_when_it_has_the_state(has_ended):
    fetch = [JobEvent(kind=EventKind.RECOVERY_STARTED, at=98.0, replica_id="1")]
    if has_ended:
        fetch += [JobEvent(kind=EventKind.RECOVERY_ENDED, at=99.5, replica_id="1", outcome="done")]
    shown = seen(job(member("0")), died("1"), joined("1", 98.0), *fetch)
    assert shown["incidents"][0]["text"].partition("back after ")[2] == (
        "2.5 s" if has_ended else ""
    )


def test_a_groups_restarts_outlast_its_node_and_its_lighthouse():
    lost = JobEvent(kind=EventKind.GROUP_FAILED, at=98.0, replica_id="1")
    restarted = msgspec.structs.replace(lost, action="restart 2", restarts=2)
    assert seen(job(), restarted, lost)["groups"][0]["restarts"] == 2
    rendezvous = {"1": {"restarts": 2, "nodes": 1, "closed": None}}
    assert seen(job(member("1"), rendezvous=rendezvous))["groups"][0]["restarts"] == 2
