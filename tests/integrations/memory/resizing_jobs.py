"""Runs resizing_script.py in jobs of several sizes, and checks what they have trained on."""

import collections
import json

import pytest

SAMPLES = 72
# Another number of ranks adds the float32 gradients in another order.
TOLERANCE = 2e-5


def run(jobs, *changes, **plan):
    """Run one job for each dict of changes. Return their logs."""
    plans = [{"directory": "resume"} | plan | it for it in changes]
    return [jobs.run(code=92 if "stop" in it else 0, **it) for it in plans]


def steps_of(jobs, name="job"):
    """Return the ranks' lines of each execution of a step."""
    lines = collections.defaultdict(list)
    for file in jobs.folder.glob(f"{name}/steps-*"):
        for line in map(json.loads, file.read_text().splitlines()):
            lines[line["step"]].append(line)
    return [lines[step] for step in sorted(lines)]


def assert_each_sample_once(jobs):
    for epoch in range(2):
        lines = (line for lines in steps_of(jobs) for line in lines if line["epoch"] == epoch)
        assert sorted(it for line in lines for it in line["ids"]) == list(range(SAMPLES))


def assert_undisturbed(jobs, **plan):
    jobs.run("plain", ranks=2, **plan)
    (actual,), (expected,) = jobs.results(), jobs.results("plain")
    assert actual.pop("weights") == pytest.approx(expected.pop("weights"), abs=TOLERANCE)
    assert actual == {key: pytest.approx(it, abs=1e-3) for key, it in expected.items()}
