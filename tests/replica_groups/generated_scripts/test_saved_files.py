"""Through kills, resumes and reruns, every file that a script writes holds what its name claims."""

import dataclasses
import json
import random
import signal
from pathlib import Path

import pytest

from tests.replica_groups.faults_by_line import nodes
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("saving_script.py")
# The best model improves after these steps.
BEST_STEPS = [8, 16]
LAST_STEP = 32
DEADLINE_S = 150.0


@dataclasses.dataclass(frozen=True)
class Saving:
    registers: bool = False
    # The variable for the best weights begins with a copy of the model's, or else with None.
    copies_at_start: bool = False
    reloads_best: bool = False
    # Each of the two groups has this many ranks.
    ranks: int = 1
    # The victim is killed in a "step" after the best epoch, or in that epoch's "save".
    victim: int | None = 0
    place: str = "step"
    # The job is stopped in its last epoch, and resumes from a Checkpointer.
    is_resumed: bool = False
    # The main rank's first upload after the loop fails.
    does_upload_fail: bool = False

    @classmethod
    def of(cls, seed):
        choose = random.Random(seed).choice
        ranks = choose((1, 1, 2))
        victim, place = choose(((0, "step"), (0, "save"), (ranks, "step")))
        return cls(
            registers=choose((False, False, True)),
            copies_at_start=choose((False, True)),
            reloads_best=choose((False, True)),
            ranks=ranks,
            victim=victim,
            place=place,
            is_resumed=choose((False, True)),
            does_upload_fail=choose((False, True)),
        )

    def started(self, folder):
        """Start one node with two groups, or a node for each group of two ranks."""
        arguments = ["--nproc-per-node=2", SCRIPT, json.dumps(dataclasses.asdict(self))]
        return nodes.started(folder, self.ranks, arguments)


def check_saving(saving, folder):
    """Run the job, and check every version of every file."""

    def story():
        return f"{saving}\n{(folder / 'log').read_text()}"

    if saving.is_resumed:
        with saving.started(folder) as job:
            wait_until(lambda: (folder / "stop").exists() or job[0].pipe.poll(), DEADLINE_S)
            for node in job:
                node.signal(signal.SIGTERM)
            assert set(nodes.exit_codes(job, DEADLINE_S)) == {92}, story()
        (folder / "resumed").touch()
    with saving.started(folder) as job:
        assert set(nodes.exit_codes(job, DEADLINE_S)) == {0}, story()
    assert (folder / "killed").exists() == (saving.victim is not None), story()
    versions = {}
    for name, updates in map(str.split, (folder / "saves").read_text().splitlines()):
        versions.setdefault(name, []).append(int(updates))
    assert versions.pop("best") == BEST_STEPS, story()
    assert versions.pop("export") == BEST_STEPS[-1:] * (1 + saving.does_upload_fail), story()
    for rank in range(2 * saving.ranks):
        assert set(versions.pop(f"end-{rank}", ())) == {BEST_STEPS[-1]}, story()
    expected = {str(step): {step} for step in range(1, LAST_STEP + 1)}
    assert {name: set(updates) for name, updates in versions.items()} == expected, story()


@pytest.mark.soak(release=True)
def test_a_writer_that_dies_loses_no_file_and_rejoins_with_the_best_model(tmp_path):
    check_saving(Saving(place="save"), tmp_path)


@pytest.mark.soak(release=True)
def test_a_checkpoint_gives_all_ranks_the_best_model_back(tmp_path):
    check_saving(Saving(is_resumed=True), tmp_path)


@pytest.mark.soak(release=True)
def test_the_code_after_the_loop_is_rerun_with_the_best_model(tmp_path):
    check_saving(Saving(victim=None, does_upload_fail=True), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(24))
def test_that_holds_for_any_script(seed, tmp_path):
    check_saving(Saving.of(seed), tmp_path)
