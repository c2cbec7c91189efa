"""`make test` fails if either of its two halves does, and shows what both have printed."""

import pytest

SCRIPT = """
import sys
from tests import side_by_side
sys.exit(side_by_side.run(tests=("half", sys.argv[1]), simulator=("half", sys.argv[2])))
"""
HALF = "import sys; print('exits with', sys.argv[1]); sys.exit(int(sys.argv[1]))"


@pytest.mark.parametrize(("tests", "simulator", "status"), [(0, 0, 0), (1, 0, 1), (0, 2, 2)])
def test_the_run_fails_if_either_half_does(spawn, tmp_path, pytestconfig, tests, simulator, status):
    (tmp_path / "half.py").write_text(HALF)
    path = f"{tmp_path}:{pytestconfig.rootpath}"
    run = spawn(["-c", SCRIPT, str(tests), str(simulator)], env={"PYTHONPATH": path})
    run.expect_line(f"exits with {tests}")
    run.expect_line(f"exits with {simulator}")
    assert run.wait() == status


def test_a_later_pass_gets_its_variables_and_can_fail_the_run(spawn, tmp_path, pytestconfig):
    (tmp_path / "half.py").write_text(HALF)
    (tmp_path / "later.py").write_text("import os; raise SystemExit(int(os.environ['STATUS']))")
    passes = "[side_by_side.Pass(status, ['later'], {'STATUS': status}) for status in '30']"
    script = SCRIPT.replace("simulator=", f"then={passes}, simulator=")
    run = spawn(["-c", script, "0", "0"], env={"PYTHONPATH": f"{tmp_path}:{pytestconfig.rootpath}"})
    run.expect_line("== 0 ended with status 0")
    assert run.wait() == 3
