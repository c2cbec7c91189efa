"""A second training loop of one checkpointer is a stage of its own."""

import signal

import pytest

import everstep as es
from tests.memory.tiny_jobs import folders

SOAK = pytest.mark.soak
# The batches are the numbers from 1 to 12, so the weight ends at 78.
PHASES = """
    t = Tiny(directory="resume")
    batches = t.memory.iter(torch.utils.data.DataLoader(range(1, 13)))
    def train():
        t.optimizer.zero_grad()
        t.train(next(batches).item())
        if t.progress["step"] == 9 and once("kill"): die()
        if t.progress["step"] == 11: t.halt()
    {first}
    {second}
        train()
    if RANK == 0:
        for _ in t.memory.enumerate(range(2)): say("evaluates")
    t.finish()
"""
FIRST = "for _ in t.memory.epochs(6): train()"
HELD = """held = t.memory.steps(100)
    for step in held:
        train()
        if step == 5: break"""


@pytest.mark.parametrize(
    ("first", "second", "ranks"),
    [
        (FIRST, "for _ in t.memory.epochs(6):", 2),
        pytest.param(HELD, "for _ in t.memory.steps(6):", 1, marks=SOAK),
    ],
    ids=["epochs", "steps after a break"],
)
def test_a_second_loop_survives_a_kill_and_a_stop_and_is_read_by_default(
    job, tmp_path, first, second, ranks
):
    source = PHASES.format(first=first, second=second)
    options = f"--max-restarts 1 --nproc-per-node {ranks}"
    stopped = job(source, options=options).until_halted()
    stopped.agent.kill(signal.SIGTERM)
    stopped.wait(92)
    finished = job(source, options=options).wait()

    assert "loop-2: resuming from the in-memory checkpoint of step 2" in stopped.log
    assert (finished.steps[-1:], finished.said("weight")) == ([12], ["78.0"])
    assert 10 not in finished.steps
    assert "WARNING" not in finished.log
    read = es.MemoryCheckpointer.read
    assert read(tmp_path / "resume")["progress"] == {"step": 12}
    assert read(tmp_path / "resume", name="loop-1")["progress"]["step"] <= 6


def test_a_loop_that_is_entered_again_is_refused_at_once_and_the_advice_works(job):
    source = """
        t = Tiny(directory="resume")
        for _ in {}(3):
            for _ in t.memory.epochs(4): t.train()
        t.finish()
    """
    refused = job(source.format("range"), options="--max-restarts 3").wait(90)

    assert refused.steps == [1, 2, 3, 4]
    assert "otherwise with memory.steps()" in refused.log
    assert job(source.format("t.memory.steps")).wait().said("weight") == ["12.0"]


@SOAK
def test_a_later_loop_that_trains_unseen_is_refused_and_the_advice_works(job, tmp_path):
    source = """
        t = Tiny(directory="resume")
        for _ in t.memory.steps(5): t.train()
        for _ in {}(1):
            for _ in t.memory.steps(3): t.train()
        t.finish()
    """
    assert "memory.epochs(1)" in job(source.format("range")).wait(90).log
    assert "step-4" in folders(tmp_path / "resume")
    assert job(source.format("t.memory.epochs")).wait().said("weight") == ["8.0"]


@SOAK
def test_a_second_loop_never_gets_the_checkpoint_of_a_first_that_the_script_skips(job):
    source = """
        t = Tiny()
        if not t.load():
            for _ in t.memory.epochs(5): t.train()
            t.save()
        for epoch in t.memory.epochs(5):
            t.train(10.0)
            if epoch == 3 and once("kill"): die()
        t.finish()
    """
    assert job(source, options="--max-restarts 1").wait().said("weight") == ["55.0"]
