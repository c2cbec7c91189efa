"""Through kills, resumes and reruns, every file that a script writes holds what its name claims."""

import dataclasses
import json
import random
import signal
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.replica_groups.converted_scripts.conftest import start  # noqa: F401
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.replica_groups.generated_scripts.habits import LOADERS
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).with_name("saving_script.py")
# The best model improves after these steps.
BEST_STEPS = [8, 16]
LAST_STEP = 32
REGISTERS = ("on all ranks", "on rank 0", "only the weights")


@dataclasses.dataclass(frozen=True)
class Saving:
    loader: str = "prefetcher"
    registers: str = "on all ranks"
    reloads_best: bool = True
    # Each of the two groups has this many ranks. The victim is killed after the best epoch.
    ranks: int = 1
    victim: int | None = 0
    # The job is stopped in its last epoch, and resumes from a Checkpointer.
    is_resumed: bool = False
    # Rank 0's first upload after the loop "works", "fails", or also "loses the copy" of its state.
    upload: str = "works"

    @classmethod
    def of(cls, seed):
        choose = random.Random(seed).choice
        ranks = choose((1, 1, 2))
        return cls(
            loader=LOADERS[seed % len(LOADERS)],
            registers=choose(REGISTERS),
            ranks=ranks,
            victim=choose((0, 0, ranks)),
            is_resumed=choose((False, True)),
            upload=choose(("works", "fails")),
        )


@pytest.fixture
def run(start, tmp_path):  # noqa: F811
    """Run the job, check every version of every file, and return the log."""

    def run_and_check(saving, code=0):
        command = (SCRIPT, json.dumps(dataclasses.asdict(saving)))
        job = start(*command, ranks=saving.ranks)
        if saving.is_resumed:
            wait_until(
                lambda: (tmp_path / "stop").exists() or not job.agents[0].is_alive(), DEADLINE_S
            )
            for agent in job.agents:
                agent.kill(signal.SIGTERM)
            assert {agent.wait(DEADLINE_S) for agent in job.agents} == {92}, job.log
            (tmp_path / "resumed").touch()
            job = start(*command, ranks=saving.ranks)
        assert {agent.wait(DEADLINE_S) for agent in job.agents} == {code}, job.log
        versions = {}
        for name, updates in map(str.split, (tmp_path / "saves").read_text().splitlines()):
            versions.setdefault(name.removesuffix(".pt"), []).append(int(updates))
        assert versions.pop("best") == BEST_STEPS, job.log
        assert versions.pop("export") == BEST_STEPS[-1:] * (1 + (saving.upload == "fails")), job.log
        assert all(set(updates) == {int(name)} for name, updates in versions.items()), versions
        assert max(map(int, versions)) == LAST_STEP
        return job.log

    return run_and_check


def test_rank_0_rejoins_behind_a_prefetcher_and_keeps_its_best_model(run):
    log = run(Saving())
    # The script has silenced the logging of rank 1.
    assert log.count("no rank does rank 0's work") == 1


def test_a_checkpoint_of_another_rank_leaves_rank_0_its_best_model(run):
    run(Saving(is_resumed=True))


@pytest.mark.soak
def test_a_checkpoint_of_rank_0_gives_it_its_best_model_back(run):
    run(Saving(is_resumed=True, victim=1, reloads_best=False))


@pytest.mark.parametrize(
    "registers", [REGISTERS[0], *(pytest.param(it, marks=pytest.mark.soak) for it in REGISTERS[1:])]
)
def test_the_final_state_has_rank_0s_best_model(run, tmp_path, registers):
    run(Saving(registers=registers, reloads_best=False, victim=None, upload="fails"))
    (folder,) = tmp_path.glob("everstep-final-*-rank0-only")
    dcp_to_torch_save(folder, tmp_path / "final.pt")
    best = torch.load(tmp_path / "final.pt")["best"]
    assert best.get("weights", best)["head"][-1] == BEST_STEPS[-1]


@pytest.mark.soak
@pytest.mark.parametrize(("registers", "ranks"), [(REGISTERS[0], 2), (REGISTERS[1], 1)])
def test_no_rank_passes_its_loop_again_if_the_best_model_is_lost(run, tmp_path, registers, ranks):
    saving = Saving(
        registers=registers, ranks=ranks, reloads_best=False, victim=None, upload="loses the copy"
    )
    log = run(saving, code=1)
    assert "rank 0's is lost" in log
    assert {len(it.read_text().split()) for it in tmp_path.glob("after-loop-*")} == {1}, log


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(12))
def test_that_holds_for_any_script(run, seed):
    run(Saving.of(seed))
