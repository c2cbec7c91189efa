"""An optimizer that the loop makes is followed and saved, if it updates a passed module."""

import re
import signal

import pytest

from tests.memory.tiny_jobs import folders

SOAK = pytest.mark.soak
# From step 4 on, a new optimizer with momentum trains. The first job is stopped in step 8.
SCRIPT = """
    class Own(torch.optim.SGD):
        pass
    t = Tiny(width=4, directory="resume", {options})
    optimizer, probe = t.optimizer, torch.nn.Linear(1, 1)
    probing = torch.optim.SGD(probe.parameters(), lr=1.0)
    def train(optimizer):
        wait_for_save(t.memory)
        t.model.weight.grad = torch.full_like(t.model.weight, -1.0)
        optimizer.step()
        t.progress["step"] += 1
        say("ran", t.progress["step"])
        if t.progress["step"] == 8: t.halt()
    {loop}
    t.finish()
"""
NEW = "optimizer = {}(t.model.parameters(), lr=1.0, momentum=1.0)"
EPOCHS = f"""for epoch in t.memory.epochs(4):
        if {{}}: {NEW}
        for _ in t.memory.steps(3): train(optimizer)
        for _ in t.memory.steps(2): probing.step()"""
STEPS = f"""for step in t.memory.steps(12):
        if {{}}: {NEW}
        train(optimizer)"""
# Three steps add 1 each, and the other nine add 1, 2, ... 9.
WEIGHT = ["48.0"]


def stopped(job, loop, options=""):
    source = SCRIPT.format(loop=loop, options=options)
    first = job(source).until_halted()
    first.agent.kill(signal.SIGTERM)
    return source, first.wait(92)


@pytest.mark.parametrize(
    "loop",
    [
        EPOCHS.format("epoch == 1", "torch.optim.SGD"),
        pytest.param(
            EPOCHS.format("epoch >= 1 and optimizer is t.optimizer", "torch.optim.SGD"), marks=SOAK
        ),
        pytest.param(EPOCHS.format("epoch >= 1 and type(optimizer) is not Own", "Own"), marks=SOAK),
        pytest.param(STEPS.format("step == 3", "torch.optim.SGD"), marks=SOAK),
    ],
    ids=["once", "again", "own class", "steps"],
)
def test_a_new_optimizer_makes_steps_and_keeps_its_state_and_a_probe_makes_none(job, loop):
    source, first = stopped(job, loop)
    second = job(source).wait()

    assert "saved step 8;" in first.log
    assert (second.steps, second.said("weight")) == ([9, 10, 11, 12], WEIGHT)
    assert "WARNING" not in first.log + second.log


@pytest.mark.parametrize(
    ("loop", "options", "error"),
    [
        (STEPS.format("step >= 3 and type(optimizer) is not Own", "Own"), "", "puts a new Own"),
        pytest.param(
            STEPS.format("step == 3", "torch.optim.SGD"),
            "find_state=False",
            "class SGD .* would lose its state",
            marks=SOAK,
        ),
    ],
    ids=["own class", "no search"],
)
def test_a_resume_that_would_lack_the_optimizers_state_is_refused(
    job, tmp_path, loop, options, error
):
    source, _ = stopped(job, loop, options)
    second = job(source).wait(90)

    assert re.search(error, second.log)
    assert (second.steps, folders(tmp_path / "resume")) == ([], ["step-8"])
