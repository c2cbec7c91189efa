"""Timed tests run alone, and samples of the tests are reproducible and miss none."""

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
