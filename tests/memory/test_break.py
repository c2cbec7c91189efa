"""The weights at a `break` are stored for the export, and for nothing else."""

import pytest
import torch

import everstep as es
from tests.memory.jobs import DEADLINE_S, spans
from tests.memory.tiny_jobs import folders

SOAK = pytest.mark.soak
# The script changes its weights after the loop, as one does that evaluates an EMA.
SCRIPT = """
    from tqdm import tqdm
    tqdm.monitor_interval = 0
    t = Tiny(directory="resume", every_steps=4)
    {loop}
    t.model.weight.data.zero_()
    {end}
"""
NESTED = """for epoch in t.memory.epochs(9):
        for _ in t.memory.steps(3):
            t.train()
            if t.progress["step"] >= {0}: break
        if t.progress["step"] >= {0}: break"""
BAR_ON_RANK_0 = """bar = tqdm(t.memory.steps(99)) if RANK == 0 else t.memory.steps(99)
    for step in bar:
        t.train()
        if step + 1 >= {0}: break"""


def script(loop, limit=7, end="pass"):
    return SCRIPT.format(loop=loop.format(limit), end=end)


def stored_weight(location):
    return es.MemoryCheckpointer.read(location)["model"]["weight"].mean().item()


def test_the_export_has_the_weights_at_the_break_and_the_next_job_resumes_before_it(
    job, spawn, tmp_path
):
    directory = tmp_path / "resume"
    first = job(script(BAR_ON_RANK_0), options="--nproc-per-node 2").wait()

    assert (folders(directory), stored_weight(directory)) == (["step-4", "step-7-break"], 7.0)
    assert "WARNING" not in first.log
    export = spawn(["-m", "everstep.cli", "export", str(directory), str(tmp_path / "model.pt")])
    assert export.wait(DEADLINE_S) == 0, export.output()
    assert torch.load(tmp_path / "model.pt")["weight"].mean() == 7.0
    rollback = spawn(["-m", "everstep.cli", "rollback", "7", "--folder", str(directory)])
    assert rollback.wait(DEADLINE_S) != 0
    assert "only the weights at a `break`" in rollback.output()

    second = job(script(BAR_ON_RANK_0, 10), options="--nproc-per-node 2").wait()
    assert (second.steps, stored_weight(directory)) == (spans((5, 10)), 10.0)
    assert folders(directory) == ["step-10-break", "step-4", "step-8"]


@pytest.mark.parametrize("ending", ["pass", pytest.param("if step == 4: break", marks=SOAK)])
def test_an_export_can_name_a_module_that_was_found(job, everstep, tmp_path, ending):
    source = f"""
        t = Tiny(directory="resume")
        ema = torch.optim.swa_utils.AveragedModel(t.model)
        for step in t.memory.steps(5):
            t.train()
            ema.update_parameters(t.model)
            {ending}
    """
    job(source).wait()
    everstep("export", tmp_path / "resume", tmp_path / "ema.pt", "--objects", "ema")

    assert torch.load(tmp_path / "ema.pt")["module.weight"].mean() == 3.0
    assert "ema" not in es.MemoryCheckpointer.read(tmp_path / "resume")


@pytest.mark.parametrize("limit", [7, 2])
@SOAK
def test_a_break_from_two_loops_is_stored_even_before_the_first_save(job, tmp_path, limit):
    job(script(NESTED, limit)).wait()

    assert stored_weight(tmp_path / "resume") == limit


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "ending",
    [
        "sys.exit(0)",
        pytest.param("exit()", marks=SOAK),
        pytest.param("raise SystemExit", marks=SOAK),
    ],
)
def test_an_exit_with_code_0_stores_the_weights_as_a_break_does(job, tmp_path, ending):
    loop = f"""def train_epoch():
        for _ in t.memory.steps(3):
            t.train()
            if t.progress["step"] >= 7: {ending}
    for epoch in t.memory.epochs(9):
        train_epoch()"""
    job(script(loop), options="--nproc-per-node 2").wait()

    assert stored_weight(tmp_path / "resume") == 7


@SOAK
def test_a_job_that_fails_after_its_break_stores_no_such_weights(job, tmp_path):
    job(script(NESTED, end="raise KeyError")).wait(1)

    assert folders(tmp_path / "resume") == ["step-4"]


def test_a_loop_that_continues_after_a_break_is_saved_and_resumed_as_usual(job, tmp_path):
    loop = """steps = t.memory.steps(14)
    while t.progress["step"] < 14:
        for step in steps:
            t.train()
            if step == 6 and once("kill"): die()
            if step == 10 and once("again"): die()
            if step % 5 == 4: break"""
    run = job(script(loop), options="--max-restarts 2").wait()

    assert run.steps == spans((1, 7), (5, 11), (9, 14))
    assert not any("break" in it for it in folders(tmp_path / "resume"))
    assert stored_weight(tmp_path / "resume") == 14


@SOAK
def test_a_rank_that_breaks_alone_does_not_hold_the_others_up(job):
    source = """
        t = Tiny(directory="resume", every_steps=100)
        for step in t.memory.steps(6):
            t.train_at_once()
            if RANK == 1 and step == 3: break
        for _ in range(4 * RANK): dist.barrier()
    """
    assert "other ranks are not there" not in job(source, options="--nproc-per-node 2").wait().log
