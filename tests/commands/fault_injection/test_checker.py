"""The checker, on synthetic records. Weights are words, and a step takes a second."""

import ast
import dataclasses
import runpy
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

import everstep.commands.fault_injection.checker
from everstep.commands.fault_injection.checker import checks
from everstep.commands.fault_injection.checker.figures import SAYS_TRUE
from everstep.commands.fault_injection.checker.history import batches_of, history_of
from everstep.commands.fault_injection.checker.records import (
    Abort,
    Batch,
    Failure,
    GroupExcluded,
    Logged,
    Shown,
    Skip,
    Spoilt,
    Step,
    Usage,
    line_of,
    read,
)
from everstep.commands.fault_injection.checker.run_result import Retraining, check_run
from everstep.commands.fault_injection.picture import picture
from everstep.commands.fault_injection.plan import Plan
from everstep.commands.fault_injection.results import Results
from everstep.commands.fault_injection.table import tables
from tests.commands.fault_injection.language_model import LANGUAGE_MODEL


class Run:
    """A job of the nodes a, b and c, with one worker each."""

    def __init__(self, folder):
        self.folder = folder
        self.now = 0.0
        self.pids = {"a": 1, "b": 1, "c": 1}

    def write(self, record):
        with (self.folder / "events.jsonl").open("ab") as file:
            file.write(line_of(record))

    def step(self, before, after, nodes="abc", seconds=1.0, **more):
        self.now += seconds
        more = {"contributors": len(nodes), "loss": 1.0} | more
        for node in nodes:
            self.write(Step(self.now, node, self.pids[node], 0, before, after, **more))

    def train(self, first, last, nodes="abc"):
        for number in range(first, last + 1):
            self.step(f"w{number - 1}", f"w{number}", nodes, number=number)

    def fail(self, kind, nodes, whole_after_s=1.0, **more):
        at = self.now + 0.5
        self.write(Failure(kind, nodes, at, at + whole_after_s, len(nodes) == 3, **more))
        for node in nodes:
            self.pids[node] += 1

    @property
    def result(self):
        return check_run(self.folder, Retraining())

    @property
    def broken(self):
        return {it.claim: it.detail for it in self.result.findings if it.holds is False}


@pytest.fixture
def run(tmp_path):
    run = Run(tmp_path)
    run.train(1, 5)
    return run


def test_the_checker_imports_nothing_of_everstep():
    allowed = sys.stdlib_module_names | {"msgspec", "torch"}
    for file in Path(everstep.commands.fault_injection.checker.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import):
                assert {it.name.partition(".")[0] for it in node.names} <= allowed
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 1 or (node.module or "").partition(".")[0] in allowed


def test_a_machine_that_gets_slower_does_not_make_failures_cost_time(run):
    run.fail("storage", "")
    run.train(6, 30)
    for number in range(31, 46):
        run.step(f"w{number - 1}", f"w{number}", seconds=2.0, number=number)
        if number in (35, 40):
            run.fail("storage", "")
    assert run.result.costs[-1].time_lost_s == 0


def test_a_node_that_dies_and_catches_up_costs_its_share_and_the_pause(run):
    run.fail("node", "c", whole_after_s=5.0)
    run.step("w5", "w6", "ab", seconds=3.0)
    run.step("old", "older", "c", seconds=0.0, counts=False)
    run.train(7, 8, "ab")
    run.train(9, 12)
    (cost,) = run.result.costs
    assert run.broken == {}
    assert (cost.steps_lost, cost.steps_aborted, cost.pause_s) == (0, 0, 3.0)
    assert cost.time_lost_s == pytest.approx(2 + 3 * 1 / 3)


def test_only_the_aborts_of_the_other_nodes_count(run):
    run.fail("partition", "c")
    for node in "abcc":
        run.write(Abort(run.now + 0.7, node, 1))
    run.train(6, 7)
    assert run.result.costs[0].steps_aborted == 1


@pytest.mark.parametrize("redone", ["w", "x"], ids=["to the same weights", "to others"])
def test_steps_since_the_checkpoint_are_lost_and_the_pause_lasts_until_they_are_made_up(
    run, redone
):
    run.fail("everything", "abc", has_checkpoint=True)
    run.step("w3", f"{redone}4")
    run.step(f"{redone}4", f"{redone}5")
    run.step(f"{redone}5", f"{redone}6")
    (cost,) = run.result.costs
    assert (run.broken, cost.steps_lost, cost.pause_s) == ({}, 2, 3.0)
    assert [point.step for point in run.result.curve] == [1, 2, 3, 4, 5, 4, 5, 6]


def test_going_back_although_a_node_lived_is_a_violation(run):
    run.fail("process", "c")
    run.train(4, 7)
    assert run.broken == {checks.KEEPS_STEPS: "failure 1 (process) has lost 2 steps"}


@pytest.mark.parametrize("initial", ["w0", "other random weights"])
def test_beginning_at_step_0_beside_a_checkpoint_is_a_violation(run, initial):
    run.fail("everything", "abc", has_checkpoint=True)
    run.step(initial, "x1", number=1)
    assert "began at step 0" in run.broken[checks.KEEPS_STEPS]


def test_resuming_from_weights_that_the_job_never_had_is_a_violation(run):
    run.fail("damage", "abc")
    run.step("damaged w3", "x4", number=4)
    assert run.broken == {checks.EQUAL_WEIGHTS: "step 4 began with weights that the job never had"}
    assert run.result.costs[0].steps_lost == 2


@pytest.mark.parametrize("ahead_s", [-0.1, 0.1])
def test_the_worker_with_other_weights_is_named_whoever_steps_first(run, ahead_s):
    run.step("w5", "w6", "ab", contributors=3)
    run.step("w5", "odd", "c", seconds=-ahead_s, contributors=3)
    run.train(7, 8)
    assert run.broken == {checks.EQUAL_WEIGHTS: "c had different weights after step 6"}
    assert run.result.curve[-1].step == 8


def test_a_rejoined_worker_that_counts_with_wrong_weights_is_no_return_to_step_0(run):
    run.fail("node", "c")
    run.step("w0", "odd", "c", contributors=3)
    run.train(6, 7, "ab")
    assert list(run.broken) == [checks.EQUAL_WEIGHTS]


def test_two_sides_of_a_partition_that_both_train_are_a_violation(run):
    run.step("w5", "x6", "c")
    run.train(6, 7, "ab")
    run.step("x6", "x7", "c")
    assert run.broken[checks.EQUAL_WEIGHTS].count("c had different weights") == 2


def test_a_script_may_change_its_weights_between_steps(run):
    run.step("clipped w5", "w6", number=6)
    run.fail("everything", "abc")
    run.step("clipped w6", "w7", number=7)
    assert (run.broken, run.result.curve[-1].step) == ({}, 7)


@pytest.mark.parametrize(("contributors", "batches"), [(3, [[1], [1], [8]]), (2, [[1], [1]])])
def test_a_dead_workers_last_batch_counts_if_the_others_say_so(run, contributors, batches):
    run.write(Batch(run.now + 0.1, "c", 1, "w5", [7], 100))
    run.write(Batch(run.now + 0.2, "c", 1, "w5", [8], 100))
    run.write(Batch(run.now + 0.3, "a", 1, "w5", [1], 100))
    run.step("w5", "w6", "ab", contributors=contributors, samples=[1])
    run.write(Batch(run.now + 0.1, "c", 1, "w5", [9], 100))
    records = read(run.folder)
    assert batches_of(history_of(records.steps).main_line, records)[-1] == batches


def test_a_line_that_a_kill_has_cut_short_is_ignored(run):
    with (run.folder / "events.jsonl").open("ab") as file:
        file.write(b'{"type":"Step","at"')
    assert run.result.curve[-1].step == 5


EPOCH = list(range(50))


@pytest.mark.parametrize(
    ("stream", "holds"),
    [
        ([*EPOCH, *EPOCH[::-1], 3], True),
        ([*EPOCH[:-1], 0, 49, *EPOCH[1:]], True),
        ([*EPOCH[:20], 5], False),
        ([*EPOCH[:-1], *EPOCH[:10]], False),
    ],
    ids=["whole epochs", "epochs overlap", "one repeated", "one skipped"],
)
def test_each_sample_must_count_once_in_an_epoch(stream, holds):
    assert checks.samples_once([[[sample]] for sample in stream], len(EPOCH)).holds is holds


def train_on(run, samples, first=6, **more):
    """Node a trains on one sample in each step, and says `more` of each."""
    run.write(Batch(run.now, "a", 1, "", [], len(EPOCH)))
    for number, sample in enumerate(samples, start=first):
        run.step(f"w{number - 1}", f"w{number}", "a", samples=[sample], **more)


@pytest.mark.parametrize(
    ("named", "holds"),
    [([0], True), ([], False), ([0, 9], False)],
    ids=["named", "not reported", "named and trained on"],
)
def test_a_sample_is_either_committed_or_named_as_skipped(run, named, holds):
    run.step("w5", "w6", skipped=named)
    train_on(run, [*EPOCH[1:], *EPOCH[::-1]], first=7)
    assert (checks.SAMPLES_ONCE not in run.broken) is holds


def test_a_skip_is_lost_with_the_step_that_has_made_it(run):
    run.step("w5", "lost", skipped=[0])
    run.fail("everything", "abc")
    train_on(run, EPOCH * 2)
    assert run.broken == {}


@pytest.mark.parametrize(("returned", "holds"), [([0], True), ([], False)])
def test_a_sample_may_miss_its_epoch_only_while_it_is_set_aside(run, returned, holds):
    train_on(run, [*EPOCH[1:], *EPOCH[1:11]], has_set_aside=True)
    train_on(run, [*returned, *EPOCH[11:], 0, *EPOCH[1:11]], first=65)
    assert (checks.SAMPLES_ONCE not in run.broken) is holds


def test_skipping_a_batch_without_a_bad_sample_is_a_violation(run):
    run.write(Spoilt(run.now, "a:1", is_bad_gpu=False, sample="data 7"))
    for _ in "abc":
        run.write(Skip(run.now, 5, ["data 7", "data 8"], "failed"))
        run.write(Skip(run.now, 6, ["data 9"], "failed"))
    assert run.broken == {checks.SKIPS_BAD: "step 6 has skipped a good batch, which failed"}


@pytest.mark.parametrize(
    ("is_bad_gpu", "excluded", "holds"),
    [(True, "a:1", True), (True, "a:2", False), (False, "a:1", False)],
    ids=["the bad one", "its next life", "one that drew a bad sample"],
)
def test_excluding_a_healthy_group_is_a_violation(run, is_bad_gpu, excluded, holds):
    run.write(Spoilt(run.now, "a:1", is_bad_gpu))
    run.write(GroupExcluded(run.now, "a", excluded))
    assert (checks.EXCLUDES_BAD not in run.broken) is holds


def test_a_bad_gpu_does_not_excuse_a_later_member_of_the_same_name(run):
    run.write(Spoilt(run.now, "a:1", is_bad_gpu=True))
    run.fail("everything", "abc")
    run.train(6, 7)
    run.write(GroupExcluded(run.now, "a", "a:1"))
    assert run.broken == {checks.EXCLUDES_BAD: "a healthy group on a was excluded"}


@pytest.mark.parametrize(("sample", "said"), [("", "es.ShardedLoader"), ("data 7", "not reported")])
def test_a_bad_sample_that_was_not_skipped_is_not_said_to_be(run, sample, said):
    run.write(Spoilt(run.now, "a:1", is_bad_gpu=False, sample=sample))
    (finding,) = (it for it in run.result.findings if it.claim == checks.SKIPS_BAD)
    assert finding.holds is None
    assert said in finding.detail


def test_a_campaign_that_makes_no_nan_does_not_check_whom_the_job_blames(run):
    run.write(Skip(run.now, 5, ["data 9"], "failed"))
    run.write(GroupExcluded(run.now, "a", "a:1"))
    assert run.broken == {}


def test_the_steps_of_a_ruined_job_are_not_checked(run):
    run.step("w5", "nan", is_ruined=True)
    run.step("nan", "nan")
    assert run.result.curve[-1].step == 6


@pytest.mark.parametrize(("error", "holds"), [(1e-5, True), (0.05, False), (float("nan"), False)])
def test_a_replay_may_differ_by_rounding_only(error, holds):
    assert checks.replays({50: 1e-6, 100: error}).holds is holds


@pytest.mark.parametrize(("loss", "holds"), [(2.15, True), (2.3, False), (1.8, False)])
def test_the_validation_loss_must_be_near_those_of_the_undisturbed_runs(loss, holds):
    assert checks.learns([3.0, loss], [[3.0, 2.0], [3.0, 2.1], [3.0, 2.05]]).holds is holds


@pytest.mark.parametrize(
    ("life", "holds"),
    [
        ([(300, 30), (320, 40), (900, 200)], True),
        ([(300, 30), (500, 30), (700, 30)], False),
        ([(300, 30), (300, 70), (300, 110)], False),
    ],
    ids=["a peak", "memory", "descriptors"],
)
def test_growth_that_stays_is_a_leak(life, holds):
    assert checks.no_leak([Usage("a", 1, "worker", *each) for each in life]).holds is holds


def test_what_was_not_checked_is_not_said_to_hold(run):
    unchecked = {it.claim for it in run.result.findings if it.holds is None}
    assert unchecked == {checks.SAMPLES_ONCE, checks.REPLAYS, checks.LEARNS, checks.NO_LEAK}


def test_contenders_are_compared_on_the_failures_that_all_have_met(run):
    run.fail("node", "c")
    run.train(6, 9)
    rival = run.result
    run.fail("hang", "a")
    run.train(10, 12)
    runs = {"Everstep": run.result, "a <rival>": rival}
    assert "| the same 1 failures" in tables(runs)
    marks = ElementTree.fromstring(picture(runs)).findall(".//{*}g/{*}circle")
    assert len(marks) == 2 * 2  # contenders and panels


def test_the_rounds_of_make_campaign_give_the_spread_of_the_goodput(run, tmp_path):
    summary = runpy.run_path(str(LANGUAGE_MODEL / "rounds.py"))["summary"]
    run.fail("node", "c")
    run.train(6, 9)
    (cost,) = run.result.costs

    def losing(*seconds):
        costs = [dataclasses.replace(cost, window_s=10.0, time_lost_s=it) for it in seconds]
        return dataclasses.replace(run.result, costs=costs)

    # The rival runs first in one round, meets fewer faults in another, and is absent in the last.
    rounds = [
        {"rival": losing(5.0), "Everstep": losing(1.0)},
        {"Everstep": losing(6.0), "rival": losing(3.0)},
        {"Everstep": losing(2.0, 9.0), "rival": losing(4.0)},
        {"Everstep": losing(0.0)},
    ]
    directories = [tmp_path / f"round-{number}" for number in range(len(rounds))]
    for directory, runs in zip(directories, rounds, strict=True):
        directory.mkdir()
        results = Results(Plan(script=("train.py",), results=directory))
        results.runs = runs
        results.write()
    text = " ".join(summary(directories).split())
    assert "maximum | 40 / 80 / 90 % | 50 / 60 / 70 % |" in text
    assert "round 4, 0 faults (a usual step) | not compared |" in text


@pytest.mark.parametrize(("pause", "is_true"), [("4.0 s", True), ("11 ms", False), ("9 s", False)])
def test_the_pause_in_the_log_must_be_the_one_that_the_others_had(run, pause, is_true):
    run.fail("node", "c", whole_after_s=7.0)
    run.step("w5", "w6", "ab", seconds=5.0)
    run.write(Logged(run.now, "a", f"group 2 died; others went on after {pause}, 0 steps lost"))
    run.train(7, 8, "ab")
    run.train(9, 12)
    assert set(run.broken) == (set() if is_true else {SAYS_TRUE})


@pytest.mark.parametrize("step", [3, 5])
def test_the_log_must_name_the_step_from_which_the_job_resumed(run, step):
    run.fail("everything", "abc")
    run.train(4, 6)
    run.write(Logged(run.now, "a", f"the job resumes at step {step}, from saved"))
    assert set(run.broken) == (set() if step == 3 else {SAYS_TRUE})


@pytest.mark.parametrize(
    "wrong",
    [
        {},
        {"step": 20},
        {"goodput": 0.43},
        {"goodput": 1.0},
        {"restarts": {"c": 3}},
        {"restarts": {"c": 0}},
    ],
    ids=str,
)
def test_the_status_must_have_the_step_the_goodput_and_the_restarts(run, wrong):
    run.fail("process", "c", whole_after_s=21.0)
    run.train(6, 25, "ab")
    run.train(26, 30)
    true = {"step": 30, "goodput": 0.78, "wall_s": 30.0, "restarts": {"a": 0, "c": 1}}
    run.write(Shown(run.now, run.now, **true | wrong))
    assert set(run.broken) == ({SAYS_TRUE} if wrong else set())


@pytest.mark.parametrize(("restarts", "is_true"), [(1, True), (2, False)])
def test_a_group_that_is_excluded_for_the_scripts_own_nan_may_restart(run, restarts, is_true):
    run.write(GroupExcluded(run.now, "c", "2#1"))
    run.write(Shown(run.now, run.now, step=5, goodput=None, wall_s=5.0, restarts={"c": restarts}))
    assert (SAYS_TRUE not in run.broken) == is_true
