"""A script that is changed as a message says ends with the result of an undisturbed run."""

import re

import pytest

from tests.memory.advice.exits import LISTED
from tests.memory.advice.jobs import Training
from tests.memory.advice.remedies import REMEDIES

# `make test` tries the first two remedies, and the release check all four.
SAMPLE = ("let a line run after a resume", "put a prefetcher inside")
RELEASE_SAMPLE = ("sum a passed meter", "give a stream a state")


def marks_of(name):
    if REMEDIES[name].needs_library:
        return [pytest.mark.extra]
    return [] if name in SAMPLE else [pytest.mark.soak(release=name in RELEASE_SAMPLE)]


def run_until_advised(training, remedy):
    """Run the jobs until one has the message. Return its match, and the jobs from that one on."""
    for number, (ranks, disturbance) in enumerate(remedy.jobs):
        if advice := re.search(remedy.message, training.attempt(ranks, disturbance).log):
            return advice, remedy.jobs[number:]
        assert training.code in (0, 92), training.log
        if remedy.is_edited:
            training.source += "\nprint('edited')\n"
    pytest.fail(f"no job has given the advice:\n{training.log}")


@pytest.mark.parametrize("name", [pytest.param(it, marks=marks_of(it)) for it in REMEDIES])
def test_the_remedy_gives_the_right_result(spawn, tmp_path, name):
    remedy = REMEDIES[name]
    training = Training(spawn, tmp_path / "training", remedy.script("-"))
    advice, jobs = run_until_advised(training, remedy)
    assert training.code not in (90, 93) or name in LISTED, "name this row in exits.py"
    changed = re.sub(r"\\1", lambda _: advice[1], remedy.script("+"))
    if remedy.changes_result:
        training.source = changed
    expected = training.undisturbed()

    # A refused training continues in its directory. After a warning, the harm may be done already.
    if remedy.continues:
        jobs = jobs[1:]
    elif training.code != 90 or remedy.begins_anew:
        training, jobs = Training(spawn, tmp_path / "again", changed), remedy.jobs
    training.source = changed
    for ranks, disturbance in jobs:
        training.run(ranks, disturbance)
        assert not re.search(f"{remedy.message}|may be wrong", training.log), training.log
    assert training.result == pytest.approx(expected, abs=1e-9), training.log
