"""The finished stages of a sweep cost the agent nothing, and stay claimed."""

import contextlib
import os
from pathlib import Path

import pytest

from everstep.storage.directory_claim import CLAIMS
from tests.memory.jobs import spans

TRIALS = 8
SWEEP = f"""
    weights = []
    for trial in range({TRIALS}):
        t = Tiny(directory="kept", name=f"trial{{trial}}")
        for step in t.memory.steps(4):
            t.train(trial)
            if (trial, step) == ({TRIALS - 1}, 3) and once("halt"):
                Path("halt").write_text("now")
                until(Path("go").exists)
                die()
        weights.append(t.model.weight.mean().item())
    say("weights", weights)
"""


def memory_files(pid):
    """Return how many files in memory the process has open, each counted once."""
    found = set()
    for it in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(it).startswith("/memfd:"):
                found.add(it.stat().st_ino)
    return len(found)


@pytest.mark.soak(release=True)
def test_finished_stages_leave_memory_stay_claimed_and_resume_from_the_directory(job, tmp_path):
    def parked():
        return {it.parts[-3] for it in tmp_path.glob(f"kept/*/{CLAIMS}/*.parked.*")}

    sweep = job(SWEEP, options="--max-restarts 1").until_halted()
    sweep.until(lambda: memory_files(sweep.agent.pid) <= TRIALS)
    # The claims of the first stage and of the current one are still renewed.
    sweep.until(lambda: parked() == {f"stage-trial{it}" for it in range(1, TRIALS - 1)})

    other = """
    t = Tiny(directory="kept", name=sys.argv[1])
    for step in t.memory.steps(9):
        t.train()
    """
    assert "another running job uses it" in job(other, "trial3").wait(90).log
    job(other, "unused").wait()

    (tmp_path / "go").touch()
    sweep.wait()
    assert sweep.said("weights") == [str([4.0 * it for it in range(TRIALS)])]
    assert sweep.steps == spans(*[(1, 4)] * TRIALS, *[(3, 4)] * TRIALS)
    assert "WARNING" not in sweep.log.partition("resum")[2]
    assert not list(tmp_path.glob(f"kept/*/{CLAIMS}/*"))
