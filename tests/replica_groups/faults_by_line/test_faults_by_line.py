"""A fault at any line of a script leaves true files and a true exit code (see trial.py)."""

import dataclasses
import functools
import random
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.replica_groups.faults_by_line import reverted_fixes
from tests.replica_groups.faults_by_line.trial import SCRIPTS, Trial, faults_of

SAMPLE = 2
# With --every-line the soak has this many parts for each script, so that a release check that is
# stopped loses little.
PARTS = 32
# A job with a permanent error mostly waits, in the pauses between its restarts.
WAITING_JOBS_MAX = 4


def pytest_generate_tests(metafunc):
    if "part" in metafunc.fixturenames:
        is_full = metafunc.config.getoption("--every-line")
        metafunc.parametrize("part", range(PARTS) if is_full else ["sample"])


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory, pytestconfig):
    """Return a function that gives a first run's folder, and all faults of both kinds of run."""

    @functools.cache
    def run(script, ranks):
        first = tmp_path_factory.mktemp(script)
        trials = []
        for is_resumed, folder in ((False, first), (True, first / "resumed")):
            trial = Trial(script, is_resumed, ranks)
            codes = trial.run(folder, first)
            assert not trial.findings(folder, first, codes), log_of(folder)
            trials += faults_of(trial, folder)
        random.Random(pytestconfig.getoption("--seed")).shuffle(trials)
        return first, trials

    return run


def log_of(folder):
    return (folder / "log").read_text()


def findings_of(trials, first_run, tmp_path):
    """Return what is wrong, by the folder that has the trial's log. The other folders are deleted."""

    def folder_of(trial):
        return tmp_path / str(trial).replace(":", "-")

    def run(trial):
        return trial.run(folder_of(trial), first_run)

    waiting = [trial for trial in trials if trial.kind == "lasting"]
    codes = {trial: run(trial) for trial in trials if trial not in waiting}
    with ThreadPoolExecutor(WAITING_JOBS_MAX) as pool:
        codes.update(zip(waiting, pool.map(run, waiting), strict=True))
    found = {}
    for trial in trials:
        if findings := trial.findings(folder_of(trial), first_run, codes[trial]):
            found[str(folder_of(trial))] = findings
        else:
            shutil.rmtree(folder_of(trial))
    return found


def one_of_each_kind_and_location(shuffled_trials):
    return list({(it.kind, it.location): it for it in shuffled_trials}.values())


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(it, marks=() if it == "by_steps" else pytest.mark.soak(release=True))
        for it in SCRIPTS
    ],
)
def test_a_sample_of_the_faults_finds_nothing(script, undisturbed, tmp_path):
    first_run, trials = undisturbed(script, 1)
    assert not findings_of(trials[:SAMPLE], first_run, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_fault_at_every_line_finds_nothing(script, ranks, part, undisturbed, tmp_path):
    first_run, trials = undisturbed(script, ranks)
    chosen = one_of_each_kind_and_location(trials) if part == "sample" else trials[part::PARTS]
    assert not findings_of(chosen, first_run, tmp_path)


def fault_at(text, kind, **more):
    trial = Trial("registered", kind=kind, **more)
    (line,) = (n for n, it in enumerate(trial.path.read_text().splitlines(), 1) if text in it)
    return dataclasses.replace(trial, line=line)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("trial", "without_fix", "finding"),
    [
        pytest.param(
            # The third call of the state function is for the other group's first copy.
            fault_at("dict(progress)", "kill", visit=3, is_slow_to_start=True),
            reverted_fixes.any_group_begins_the_history,
            "'origin': 0.0",
            marks=pytest.mark.soak,
        ),
        (
            fault_at('"export.pt"', "kill"),
            reverted_fixes.the_job_is_done_when_any_group_is,
            "a passing fault needs a person",
        ),
        pytest.param(
            fault_at('"pretrained.pt"', "lasting"),
            reverted_fixes.the_start_waits_for_a_group_that_is_no_longer_restarted,
            "the job does not end",
            marks=pytest.mark.soak,
        ),
    ],
    ids=["untrained weights", "a failed export", "rank 0 is no longer restarted"],
)
def test_a_bug_is_found_when_its_fix_is_reverted(
    trial, without_fix, finding, undisturbed, tmp_path
):
    first_run, _ = undisturbed(trial.script, 1)
    assert not findings_of([trial], first_run, tmp_path)
    codes = trial.run(tmp_path, first_run, without_fix, within_s=60.0)
    assert finding in "\n".join(trial.findings(tmp_path, first_run, codes)), log_of(tmp_path)
