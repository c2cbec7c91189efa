"""Jobs run outside the checkout, and a session that leaves something in it fails."""

import pytest

from tests.support.fork_server import ROOT

# Nothing here needs torch, which the fork server would import.
pytestmark = pytest.mark.cold

TESTS = """
import os

def test_builds():
    os.mkdir("build")

def test_saves():
    os.mkdir("everstep-final-1")
"""
ERROR = "ERROR everstep-final-1 was left in the checkout. It appeared during test_it.py::test_saves"


@pytest.mark.parametrize(
    ("options", "errors"),
    [
        ("-k builds", []),
        ("-k test_", [ERROR]),
        pytest.param("-k saves -p xdist -n 2", [ERROR], marks=pytest.mark.soak(release=True)),
    ],
    ids=["allowed", "serial", "xdist"],
)
def test_a_new_entry_fails_the_session_and_is_named(spawn, tmp_path, monkeypatch, options, errors):
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    (checkout / "pytest.ini").touch()
    (checkout / "conftest.py").write_text('pytest_plugins = ["tests.support.clean_checkout"]')
    (checkout / "test_it.py").write_text(TESTS)
    monkeypatch.chdir(checkout)
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": None}
    child = spawn(["-m", "pytest", "-q", f"--basetemp={tmp_path}/temp", *options.split()], env=env)
    assert child.wait() == (1 if errors else 0), child.output()
    lines = child.stdout_path.read_text().splitlines()
    assert [line for line in lines if line.startswith("ERROR")] == errors


def test_a_process_with_the_checkout_on_its_path_runs_elsewhere(spawn, monkeypatch):
    monkeypatch.chdir(ROOT)
    child = spawn(["-c", "import os, tests; print(os.getcwd())"], env={"PYTHONPATH": str(ROOT)})
    assert child.read_line() == str(spawn.working_directory)
