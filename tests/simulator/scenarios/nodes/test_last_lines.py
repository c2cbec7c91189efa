"""A node exits with 0 only if the script's last lines have run (G15)."""

import msgspec
import pytest

from everstep.core.lighthouse.completion import Completion
from tests.simulator.checkers import Violation
from tests.simulator.rendezvous.job_end import JobEnd
from tests.simulator.sabotage.sabotage import SabotagedLighthouse

SEEDS = [range(15), pytest.param(range(15, 1000), marks=pytest.mark.soak)]
STORIES = {
    "nothing fails": ({}, 0),
    "the main rank is killed": ({"0": ["killed", "finishes"]}, 0),
    "the keeper is killed": ({"1": ["killed", "finishes"]}, 0),
    "all are killed twice": ({group: ["killed", "killed", "finishes"] for group in "012"}, 0),
    "the storage is down for a while": ({"0": ["outage"] * 8 + ["finishes"]}, 0),
    "another rank raises once": ({"2": ["typo", "finishes"]}, 0),
    "the storage stays down": ({"0": ["outage"]}, 1),
    "the main rank is always killed": ({"0": ["killed"]}, 1),
    "the export has a typo": ({"0": ["typo"]}, 93),
    "another rank has a typo": ({"2": ["typo"]}, 93),
}


@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_all_nodes_exit_with_the_code_that_the_last_lines_deserve(story, seeds):
    endings, code = STORIES[story]
    for seed in seeds:
        assert JobEnd(seed, endings).run() == {code}, seed


@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_a_lost_link_or_lighthouse_turns_no_failure_into_a_success(story, seeds):
    endings, code = STORIES[story]
    for seed in seeds:
        job = JobEnd(seed, endings)
        for fault in (job.restart_lighthouse, *(node.disconnect for node in job.nodes.values())):
            job.after(job.rng.uniform(1.0, 120.0), fault)
        codes = job.run()
        # A node fails if the lighthouse dies before it has told it, and the other nodes are gone.
        assert 0 in codes if code == 0 else codes != {0}, seed


@pytest.mark.parametrize(("back_after_s", "code"), [(900.0, 0), (None, 1)])
def test_the_job_waits_half_an_hour_for_a_node_for_rank_0(back_after_s, code):
    for seed in range(20):
        job = JobEnd(seed, {})
        job.after(2.0, lambda job=job: job.lose_node("0", back_after_s))
        assert job.run() == {code}, seed
        assert job.now > 900.0


class _TakesAnyFinisherForMain(Completion):
    def note_report(self, link, report, now):
        return super().note_report(link, msgspec.structs.replace(report, is_main=True), now)


class _ForgetsExceptions(Completion):
    def note_report(self, link, report, now):
        return super().note_report(
            link, msgspec.structs.replace(report, owes_last_lines=False), now
        )


@pytest.mark.parametrize(
    ("sabotage", "story"),
    [
        (_TakesAnyFinisherForMain, "the main rank is killed"),
        (_ForgetsExceptions, "another rank raises once"),
    ],
)
def test_a_lighthouse_that_calls_unfinished_work_complete_is_caught(sabotage, story):
    class Lighthouse(SabotagedLighthouse):
        completion_type = sabotage

    with pytest.raises(Violation, match="exits with 0"):
        JobEnd(0, STORIES[story][0], Lighthouse).run()
