"""The lighthouse ends a job only for a mistake of all groups, and only if none holds the state."""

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

    def do_dies(self, name, mistake="", groups="3"):
        self.do_kill(name)
        self.do_ended(self._runs[name], "exit code 1")
        self.do_reports(name, mistake, groups)

    def do_reports(self, name, mistake, groups="3"):
        failed = WorkersFailed(group=name, what="", then="", mistake=mistake, groups=int(groups))
        self._say(name, failed)

    def _hear(self, name, message):
        if isinstance(message, Incident) and message.ends_with == 93:
            self.told_to_end.add(name)
        super()._hear(name, message)


@pytest.mark.parametrize(
    "story", ["dies a x, dies b x, dies c x", "dies a x, dies b x, start a, dies c x"]
)
def test_a_mistake_of_all_groups_ends_every_node(story):
    job = Job()
    job.play(story)
    assert job.told_to_end == set("abc")


STORIES = {
    "a bad sample ends two groups": "dies a x, dies b x",
    "one has another exception": "dies a x, dies b y, dies c x",
    "all are killed": "dies a, dies b, dies c",
    "the number of groups is unknown": "dies a x 0, dies b x 0, dies c x 0",
    "a group has yet to try": "dies a x 4, dies b x 4, dies c x 4",
    "a further group lives": "dies a x 2, dies b x 2",
    "a further group is cut off": "hold c, dies a x 2, dies b x 2",
    "a report is of an earlier start": "reports a x, dies b x, dies c x",
    "a report is of an earlier history": (
        "dies a x, dies b, dies c, start b c, wait 30, build b c, dies b x, dies c x"
    ),
}


@pytest.mark.parametrize("story", STORIES)
def test_without_proof_the_job_goes_on(story):
    job = Job()
    job.play(STORIES[story] + ", wait 5")
    assert not job.told_to_end
