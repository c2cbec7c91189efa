"""A node exits with 0 only if the code after the loop has run (G28)."""

import itertools

import msgspec
import pytest

from everstep.core.lighthouse.completion import Completion
from everstep.core.lighthouse.failures.incident_lines import IncidentLines
from everstep.core.lighthouse.no_progress import NoProgressCheck
from everstep.core.rendezvous.node_messages import Ending
from tests.simulator.checkers import Violation
from tests.simulator.rendezvous.job_end import LAST_STEP, JobEnd, Node
from tests.simulator.sabotage.sabotage import SabotagedLighthouse

SEEDS = [range(5), pytest.param(range(5, 1000), marks=pytest.mark.soak)]
# Each story has the exit codes of the three nodes.
STORIES = {
    "nothing fails": ({}, [0, 0, 0]),
    "the main rank tests its model for hours": ({"0": ["works for hours"]}, [0, 0, 0]),
    "the main rank is killed": ({"0": ["killed", "finishes"]}, [0, 0, 0]),
    "the group with the final state is killed": ({"1": ["killed", "finishes"]}, [0, 1, 0]),
    "all exit on purpose": ({it: ["exits with 3", "finishes"] for it in "012"}, [93, 93, 93]),
    "another rank exits on purpose": ({"2": ["exits with 3"]}, [0, 0, 1]),
    "that makes the main rank fail": (
        {"0": ["outage", "finishes"], "2": ["exits with 3", "finishes"]},
        [93, 93, 93],
    ),
    "all are killed twice": ({it: ["killed", "killed", "finishes"] for it in "012"}, [0, 0, 0]),
    "the storage is down for a while": ({"0": ["outage"] * 8 + ["finishes"]}, [0, 0, 0]),
    "another rank raises once": ({"2": ["outage", "finishes"]}, [0, 0, 1]),
    "another rank has a typo": ({"2": ["typo"]}, [0, 0, 1]),
    "another rank of the main group raises": ({"0.1": ["typo"]}, [1, 0, 0]),
    "another rank is killed in the loop": ({"2": ["killed in the loop"]}, [0, 0, 0]),
    "another rank hangs": ({"2": ["hangs"]}, [0, 0, 1]),
    "the storage stays down": ({"0": ["outage"]}, [1, 1, 1]),
    "the main rank is always killed": ({"0": ["killed"]}, [1, 1, 1]),
    "the main rank is killed in its last save": ({"0": ["killed in the loop"]}, [1, 1, 1]),
    "the main rank hangs": ({"0": ["hangs"]}, [1, 1, 1]),
    "all hang": ({it: ["hangs"] for it in "012"}, [1, 1, 1]),
    "the rerun lacks a variable": ({"0": ["outage", "lacks a variable"]}, [1, 1, 1]),
    "the export has a typo": ({"0": ["typo"]}, [93, 93, 93]),
}


@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_each_node_exits_with_the_result_of_the_code_after_the_loop(story, seeds):
    endings, codes = STORIES[story]
    for seed in seeds:
        assert JobEnd(seed, endings).run() == codes, seed


@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_a_lost_link_or_lighthouse_turns_no_failure_into_a_success(story, seeds):
    endings, codes = STORIES[story]
    for seed in seeds:
        job = JobEnd(seed, endings)
        for fault in (job.restart_lighthouse, *(node.disconnect for node in job.nodes.values())):
            job.after(job.rng.uniform(1.0, 120.0), fault)
        job.run()
        nodes = job.nodes.values()
        assert any(node.knows_job_is_complete for node in nodes) == (0 in codes), seed
        for node, code in zip(nodes, codes, strict=True):
            # A node fails if the lighthouse dies before it has told it, and the main rank's is gone.
            # It also fails if its script was killed, and it has missed the order to run again.
            is_done = node.knows_job_is_complete and not node.was_last_attempt_killed
            assert (node.code == 0) == (code == 0 and is_done), seed


def miss_each_decision(story, seeds, *lighthouse_type):
    endings, codes = STORIES[story]
    for seed, group, decision in itertools.product(seeds, "012", range(4)):
        job = JobEnd(seed, endings, *lighthouse_type)
        job.nodes[group].misses_decision = decision
        assert (0 in job.run()) == (0 in codes), (seed, group, decision)


@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 20), marks=pytest.mark.soak)])
def test_a_node_that_misses_a_decision_still_ends(story, seeds):
    miss_each_decision(story, seeds)


def miss_the_failure(story, *lighthouse_type, restarts=False):
    endings, codes = STORIES[story]
    for seed, group in itertools.product(range(4), "012"):
        job = JobEnd(seed, endings, *lighthouse_type)
        job.nodes[group].misses_decision = 1
        job.restarts_after_missed_decision = restarts
        found = job.run()
        reasons = {node.why_job_failed for node in job.nodes.values()}
        if found != codes or len(reasons) > 1 or job.now > 120.0:
            raise Violation(f"G28 after {job.now:.0f} s the nodes exit with {found}: {reasons}")


@pytest.mark.parametrize(
    "story", ["the main rank is killed in its last save", "all exit on purpose"]
)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_node_that_misses_the_jobs_failure_gets_its_cause_when_it_reconnects(story, restarts):
    miss_the_failure(story, restarts=restarts)


def test_a_lighthouse_that_forgets_the_failure_when_it_restarts_is_caught():
    def without_record(config, _record):
        return SabotagedLighthouse(config)

    with pytest.raises(Violation, match="the nodes exit with"):
        miss_the_failure("the main rank is killed in its last save", without_record, restarts=True)


class _TellsTheFailureOnce(IncidentLines):
    def on_agent_connected(self, link, nonce):
        return []


class _ForgetsTheFailure(SabotagedLighthouse):
    def start(self, now):
        self._incidents.lines = _TellsTheFailureOnce(self._state, self._workers)
        return super().start(now)


def test_a_lighthouse_that_does_not_repeat_the_failure_is_caught():
    with pytest.raises(Violation, match="the nodes exit with"):
        miss_the_failure("the main rank is killed in its last save", _ForgetsTheFailure)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_next_run_of_a_failed_job_is_not_told_of_that_failure(restarts):
    job = JobEnd(0, {"0": ["exits with 3", "finishes"]})
    assert job.run() == [93, 93, 93]
    if restarts:
        job.restart_lighthouse()
    job.nodes = {group: Node(job, group) for group in "012"}
    assert job.run() == [0, 0, 0]


def test_a_rerun_that_fails_in_another_way_is_the_last_and_names_the_first_failure():
    job = JobEnd(0, {"0": ["outage", "lacks a variable", "finishes"]})
    assert job.run() == [1, 1, 1]
    assert job.log[-1].startswith("group 0 died (outage) after the loop")


def fail_before_the_main_rank_joins(*lighthouse_type):
    endings = {"0": ["outage", "is slow to join"], "1": ["finishes", "lacks a variable"]}
    for seed in range(5):
        job = JobEnd(seed, endings, *lighthouse_type)
        assert job.run() == [1, 1, 1]
        if "lacks a variable" not in job.nodes["0"].why_job_failed or job.now > 120.0:
            raise Violation(f"G28 the reruns took {job.now:.0f} s: {job.log[-1]}")


def test_a_rerun_that_fails_before_the_main_rank_has_joined_is_the_last():
    fail_before_the_main_rank_joins()


def test_a_no_progress_check_that_blames_a_rerun_for_an_earlier_failure_is_caught():
    class SabotagedCheck(NoProgressCheck):
        def check_rerun(self, mains, now):
            self._rerun_began_at = 0.0
            return super().check_rerun(mains, now)

    class Lighthouse(SabotagedLighthouse):
        no_progress_type = SabotagedCheck

    with pytest.raises(Violation, match="the reruns took"):
        fail_before_the_main_rank_joins(Lighthouse)


def reruns_for(failures, *lighthouse_type):
    """Return how many reruns each node is ordered, for several seeds."""
    counts = set()
    for seed in range(30):
        job = JobEnd(seed, {"0": ["outage"] * failures + ["finishes"]}, *lighthouse_type)
        job.run()
        counts.add(sum("all groups start again" in line for line in job.log) / len(job.nodes))
    return counts


@pytest.mark.parametrize("failures", [1, 4])
def test_each_failure_of_the_main_rank_brings_one_rerun(failures):
    assert reruns_for(failures) == {failures}


def test_a_rerun_that_succeeds_warns_once():
    job = JobEnd(0, {"0": ["outage", "outage", "finishes"]})
    job.run()
    assert sum("had their initial values" in line for line in job.log) == 1


@pytest.mark.parametrize("back_after_s", [60.0, None])
def test_the_job_ends_if_the_node_with_the_final_state_is_lost_at_any_moment(back_after_s):
    for seed in range(60):
        job = JobEnd(seed, {"0": ["outage"] * 4 + ["finishes"]})
        job.after(1.0 + seed, lambda job=job: job.lose_node("1", back_after_s))
        assert job.run()[0] == 1, seed


class _TakesAnyFinisherForMain(Completion):
    def note_report(self, link, report, now):
        return super().note_report(link, msgspec.structs.replace(report, is_main=True), now)


class _RerunsForAnyException(Completion):
    def _decide_code_after_loop(self, now):
        if any(report.ending is Ending.RAISED for report in self._reports.values()):
            return self._rerun([], 0, LAST_STEP, now)
        return super()._decide_code_after_loop(now)


class _TakesAKillInTheLoopForOneAfterIt(Completion):
    def note_report(self, link, report, now):
        report = msgspec.structs.replace(report, owes_iteration=False)
        return super().note_report(link, report, now)


class _TakesAnExitForAnException(Completion):
    def note_report(self, link, report, now):
        report = msgspec.structs.replace(report, deliberate_exit="", may_rerun=True)
        return super().note_report(link, report, now)


class _NeverTimesOut(Completion):
    _idle_until = None


@pytest.mark.parametrize(
    ("sabotage", "endings", "violation"),
    [
        (_TakesAnyFinisherForMain, {"0": ["killed", "finishes"]}, "exits with 0"),
        (_RerunsForAnyException, {"2": ["outage", "finishes"]}, "runs again"),
        (_TakesAKillInTheLoopForOneAfterIt, {"0": ["killed in the loop", "finishes"]}, "with 0"),
        (_TakesAnExitForAnException, {"0": ["exits with 3", "finishes"]}, "on purpose"),
        (_NeverTimesOut, {"0": ["hangs"]}, "does not end"),
    ],
)
def test_a_lighthouse_that_decides_the_end_wrongly_is_caught(sabotage, endings, violation):
    class Lighthouse(SabotagedLighthouse):
        completion_type = sabotage

    with pytest.raises(Violation, match=violation):
        JobEnd(0, endings, Lighthouse).run()


class _OverlooksWhoAwaitsADecision(Completion):
    def note_report(self, link, report, now):
        report = msgspec.structs.replace(report, is_training_over=False)
        return super().note_report(link, report, now)


def test_a_lighthouse_that_overlooks_who_awaits_a_decision_is_caught():
    class Lighthouse(_ForgetsTheFailure):
        completion_type = _OverlooksWhoAwaitsADecision

    with pytest.raises(Violation, match="does not end"):
        miss_each_decision("the main rank is killed in its last save", range(3), Lighthouse)


class _DecidesAnEndAgain(Completion):
    def _is_decided(self, link):
        return False


def test_a_lighthouse_that_decides_an_end_again_is_caught():
    class Lighthouse(SabotagedLighthouse):
        completion_type = _DecidesAnEndAgain

    assert max(reruns_for(4, Lighthouse)) > 4
