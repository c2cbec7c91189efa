"""A job whose last checkpoint is missing does not look like a success."""

import pytest

from tests.support.kit.agents import QUIET, start_agent

START_S = 200.0
SCRIPT = """
import sys
import torch
import everstep as es

with es.Manager() as manager:
    manager.register("model", torch.nn.Linear(4, 1))
    checkpointer = es.Checkpointer(manager, sys.argv[1], every_steps=int(sys.argv[2]), retry_s=0)
    for step in manager.steps(4):
        manager.should_commit()
print("after the block")
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("groups", "every_steps", "blocked", "code"),
    [
        (1, 100, 4, 1),
        (2, 4, 4, 1),
        (1, 3, 3, 0),
    ],
)
def test_the_script_runs_to_its_end_and_the_exit_code_tells_of_the_last_checkpoint(
    spawn, tmp_path, groups, every_steps, blocked, code
):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    folder = tmp_path / "checkpoints"
    folder.mkdir()
    (folder / f"step-{blocked}").write_text("a file where a folder is to be")
    launcher = f"--standalone --no-standby --replica-groups {groups}".split()
    arguments = [*launcher, str(script), str(folder), str(every_steps)]
    job = start_agent(spawn, tmp_path, *arguments, as_typed=True)
    assert job.wait(START_S) == code
    assert job.stdout_path.read_text().count("after the block") == groups
    last_line = job.stderr_path.read_text().splitlines()[-1]
    is_told = "ERROR the job's last checkpoint, of step 4, was not" in last_line
    assert is_told == bool(code)


@pytest.mark.soak
@pytest.mark.parametrize(("ending", "code"), [("", 0), ("sys.exit(checkpointer.failure)", 1)])
def test_without_the_launcher_the_last_line_tells_and_the_script_chooses_its_exit_code(
    spawn, tmp_path, ending, code
):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT + ending)
    (tmp_path / "step-4").write_text("a file where a folder is to be")
    job = spawn([str(script), str(tmp_path), "100"], env=QUIET)
    assert job.wait(START_S) == code
    job.expect_line("after the block")
    last_line = job.stderr_path.read_text().splitlines()[-1]
    assert "ERROR the job's last checkpoint, of step 4, was not" in last_line

    (tmp_path / "step-4").unlink()
    again = spawn([str(script), str(tmp_path), "100"], env=QUIET)
    assert again.wait(START_S) == 0
    assert "was not written" not in again.stderr_path.read_text()
