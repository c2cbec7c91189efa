"""The lighthouse ends a job for a mistake that one group, or the main rank, makes three times."""

import pytest

from everstep.core.rendezvous.node_messages import Incident, WorkersFailed
from tests.core.agent_stage import AgentStage


class Job(AgentStage):
    """Three groups, which have come to their first forward pass."""

    def __init__(self):
        super().__init__()
        self.told_to_end = set()
        self.play("groups 3, lighthouse start, agents a b c, start a b c, build a b c")

    def play(self, story):
        for line in story.split(", "):
            self.run(line)

    def do_dies(self, name, mistake="", role=""):
        self.do_kill(name)
        self.do_ended(self._runs[name], "exit code 1")
        failed = WorkersFailed(
            group=name, what="", then="", mistake=mistake, is_mistake_of_main=role == "main"
        )
        self._say(name, failed)
        self.do_start(name)

    def _hear(self, name, message):
        if isinstance(message, Incident) and message.ends_with == 93:
            self.told_to_end.add(name)
        super()._hear(name, message)


@pytest.mark.parametrize(
    "story",
    [
        "dies a x, dies a x, dies a x",
        "dies a x, dies b y, dies a x, dies c, dies a x",
        "dies a x main, dies b x main, dies c x main",
    ],
)
def test_a_mistake_that_recurs_ends_every_node(story):
    job = Job()
    job.play(story)
    assert job.told_to_end == set("abc")


STORIES = {
    "all groups race for a cache": "dies a x, dies b x, dies c x, dies a x, dies b x, dies c x",
    "the exceptions differ": "dies a x, dies a y, dies a x, dies a y",
    "a kill comes between": "dies a x, dies a x, dies a, dies a x",
    "it is always killed": "dies a, dies a, dies a, dies a",
    "the user has started the job again": (
        "dies a x, dies a x, agent_down a, agent_down b, agent_down c, agents a b c, dies a x"
    ),
}


@pytest.mark.parametrize("story", STORIES)
def test_without_proof_the_job_goes_on(story):
    job = Job()
    job.play(STORIES[story] + ", wait 5")
    assert not job.told_to_end
