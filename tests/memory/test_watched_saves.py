"""An in-memory save follows each checkpoint that the script writes by itself."""

import pickle

import pytest
import torch
import torch.distributed.checkpoint as dcp

from everstep.memory.saving.watched_saves import WatchedSaves

WEIGHT = torch.ones(1000)


def save_to_open_file(folder):
    with (folder / "own.pt").open("wb") as file:
        torch.save(WEIGHT, file)


@pytest.mark.filterwarnings("ignore:torch.distributed is", "ignore:Detected an existing checkpoint")
@pytest.mark.parametrize(
    ("write", "is_checkpoint"),
    [
        (lambda folder: torch.save({"half": WEIGHT.half()}, folder / "own.pt"), True),
        (save_to_open_file, True),
        (lambda folder: dcp.save({"share": torch.ones(2)}, checkpoint_id=folder), True),
        (lambda folder: torch.save(torch.ones(100), folder / "losses.pt"), False),
        (lambda folder: pickle.dumps(WEIGHT), False),
    ],
    ids=["path", "file", "dcp", "small", "pickle"],
)
def test_only_a_file_that_may_have_the_weights_is_a_checkpoint(tmp_path, write, is_checkpoint):
    seen = []
    saves = WatchedSaves([WEIGHT], lambda: seen.append(True))
    with saves.watching():
        for _ in range(5):
            write(tmp_path)
            saves.end_step()

    assert bool(seen) == is_checkpoint


@pytest.mark.parametrize("ranks", [2, pytest.param(1, marks=pytest.mark.soak)])
def test_a_restart_does_not_write_the_scripts_checkpoint_again(job, ranks):
    source = """
        t = Tiny(every_steps=10_000)
        is_restart = not once("start")
        for step in t.memory.steps(2_000):
            t.train()
            if step == 4 and RANK == 0:
                say("writes", step)
                torch.save(t.model.state_dict(), "own.pt")
            if is_restart:
                break
            if t.memory.metrics()["everstep/checkpoint_step"] and RANK == 0:
                die()
            time.sleep(0.01)
    """
    run = job(source, options=f"--max-restarts 1 --nproc-per-node {ranks}").wait()

    assert run.said("writes") == ["4"]
    assert "resuming from the in-memory checkpoint" in run.log
