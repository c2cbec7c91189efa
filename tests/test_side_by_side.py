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
