"""Timed tests run alone, and samples of the tests are reproducible and miss none."""

import re

import pytest

from tests.support.kit.agents import ROOT

OVERLAPPING = """
import os, pathlib, time, pytest

@pytest.mark.parametrize("n", [*range(6), *(pytest.param(n, marks=pytest.mark.timed) for n in (6, 7))])
def test_it(n):
    own = pathlib.Path("running", str(n))
    own.touch()
    time.sleep(0.2)
    running = os.listdir("running")
    own.unlink()
    assert len(running) == 1 or not {"6", "7"} & set(running)
"""
SOAKING = """
import pytest

@pytest.mark.parametrize("n", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_always(n): pass

@pytest.mark.soak(release=True)
@pytest.mark.parametrize("n", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_long(n): pass
"""


@pytest.fixture
def run_pytest(spawn, tmp_path, monkeypatch):
    def run(*arguments):
        env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        env["PYTEST_ADDOPTS"] = None
        child = spawn(["-m", "pytest", "-q", "--basetemp=temp", *arguments], env=env)
        assert child.wait() in (0, pytest.ExitCode.NO_TESTS_COLLECTED), child.output()
        return child.stdout_path.read_text()

    monkeypatch.chdir(tmp_path)
    (tmp_path / "running").mkdir()
    (tmp_path / "test_it.py").write_text(OVERLAPPING)
    return run


def test_no_other_test_runs_during_a_timed_one(run_pytest):
    assert "8 passed" in run_pytest("-p", "xdist", "-p", "tests.support.parallel", "-n", "2")


def test_consecutive_seeds_together_choose_each_test_once(run_pytest):
    options = ("-p", "tests.support.sampling", "--collect-only", "--one-in=2")
    output = run_pytest(*options, "--seed=7") + run_pytest(*options, "--seed=8")
    assert [output.count(f"test_it[{n}]") for n in range(8)] == [1] * 8


def test_a_release_adds_only_the_soak_tests_that_ask_for_it(run_pytest, tmp_path):
    (tmp_path / "test_it.py").write_text(SOAKING)
    options = ("-p", "tests.support.sampling", "--collect-only", "-m", "not soak", "--release")
    assert re.findall(r"^test_it.py::(.*)", run_pytest(*options), re.MULTILINE) == [
        "test_always[0]",
        "test_long[0]",
    ]
