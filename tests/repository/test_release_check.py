"""`make release-check` resumes where it was, and calls nothing passed that has not."""

import signal
import sys

import pytest

from tests.release import ROOT, Part, Record, check, find_record
from tests.support import proc
from tests.support.waiting import wait_until

TESTS = """
import pathlib
HERE = pathlib.Path(__file__).parent

def note(name):
    with (HERE / "ran").open("a") as file:
        file.write(name)

def test_a():
    note("a")

def test_b():
    note("b")
    assert (HERE / "fixed").exists()
"""


def test_a_second_run_repeats_only_what_has_not_passed(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_two.py").write_text(TESTS)
    parts = [
        Part("tests", (sys.executable, "-m", "pytest", str(tmp_path))),
        Part("other", (sys.executable, "-c", "")),
    ]

    def run(*wanted, commit="first", keywords=""):
        code = check(Record(tmp_path / commit), parts, wanted, keywords)
        rows = capsys.readouterr().out.splitlines()[-2:]
        return code, [row.split()[1] for row in rows], (tmp_path / "ran").read_text()

    assert run("tests", keywords="not test_b") == (1, ["begun", "left"], "a")
    assert run("tests") == (1, ["failed", "left"], "ab")
    assert "test_two.py:14: AssertionError" in (tmp_path / "first" / "tests.failed").read_text()
    Record(tmp_path / "second").take_over(parts[0], Record(tmp_path / "first"))
    Record(tmp_path / "first").save(tmp_path / "saved", parts)
    (tmp_path / "fixed").touch()
    assert run("tests") == (1, ["passed", "left"], "abb")
    assert run("tests", "other") == (0, ["passed", "passed"], "abb")

    # A later commit resumes from the same place, and its table says so.
    assert run("tests", commit="second") == (1, ["passed", "left"], "abbb")
    assert Record(tmp_path / "second").row_of(parts[0]).endswith("earlier commits, since first")

    # So does another clone, which has only the saved record.
    folders = (tmp_path / "clone", tmp_path / "saved")
    assert find_record("second", folders) is None
    Record(tmp_path / "third").take_over(parts[0], find_record("first", folders))
    assert run("tests", commit="third") == (1, ["passed", "left"], "abbbb")


SKIPS = """
import pytest

def test_a():
    pytest.skip("no etcd")
"""


def test_the_table_names_skipped_tests_and_a_part_keeps_its_seed(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_one.py").write_text(SKIPS)
    command = (sys.executable, "-m", "pytest", "-p", "tests.support.sampling", str(tmp_path))
    record = Record(tmp_path / "commit")
    record.run(Part("soak", command, seed=7), keywords="test_a")
    assert check(record, [Part("soak", command, seed=8)], ["soak"]) == 0
    *_, skipped, row = capsys.readouterr().out.splitlines()
    assert skipped.endswith("test_a': no etcd")
    assert row.endswith("1 skipped, seed 7")


CHECKS = """
import pathlib, sys
from tests.release import Part, Record, run_as_command
part = Part("part", ["sh", "-c", "(setsid sleep 600 & echo orphan $!); exec sleep 600"])
sys.exit(run_as_command(Record(pathlib.Path(sys.argv[1])), [part], ["part"]))
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_check_leaves_no_process_behind(spawn, tmp_path, number):
    command = spawn(["-c", CHECKS, str(tmp_path)], env={"PYTHONPATH": str(ROOT)})
    orphan = int(command.expect_line("orphan").split()[1])
    wait_until(lambda: proc.stat_of(orphan).session == orphan)
    command.kill(number)
    assert command.wait() == 1
    assert not proc.is_alive(orphan)
    assert Record(tmp_path).parts["part"]["result"] == "stopped"
