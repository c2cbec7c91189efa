"""A restartable function with a Manager never begins at step 0 with the weights of its failure."""

import pytest

from tests.support.kit.agents import script, start_agent, stderr_of

SCRIPT = """
import sys, torch
import everstep as es
from tests.support.kit.loop import sgd, wrap

how = sys.argv[1]
outside = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(outside.weight)

def stage(net, fails_at=None):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net, sgd(net, lr=1.0))
        if how == "checkpoints":
            es.Checkpointer(manager, sys.argv[2], every_steps=10)
        for step in manager.steps(50):
            if step == fails_at:
                raise OSError("the storage is unreachable")
            optimizer.zero_grad()
            (-model(torch.ones(1)).sum()).backward()
            optimizer.step()

@es.restartable(max_restarts=3)
def train(attempt):
    net = torch.nn.Linear(1, 1, bias=False) if how == "inside" else outside
    if how in ("inside", "two stages"):
        net.weight.data.zero_()
    stage(net, None if attempt.number else 0 if how == "untrained" else 35)
    if how == "two stages":
        stage(net)
    print("updates:", round(net.weight.item()))

train()
"""


def run(spawn, folder, how):
    arguments = (script(folder, SCRIPT), how, str(folder / "checkpoints"))
    return start_agent(spawn, folder, "--replica-groups", "1", *arguments)


def test_a_retry_with_the_trained_model_is_refused(spawn, tmp_path):
    job = run(spawn, tmp_path, "outside")
    assert job.wait(120) == 90, stderr_of(job)
    assert "Build the model inside the function" in stderr_of(job)
    assert "updates" not in job.stdout_path.read_text()


@pytest.mark.parametrize(
    ("how", "updates"),
    [
        pytest.param("inside", 50, marks=pytest.mark.soak(release=True)),
        ("checkpoints", 50),
        pytest.param("untrained", 50, marks=pytest.mark.soak(release=True)),
        pytest.param("two stages", 100, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_retry_whose_weights_fit_its_step_trains(spawn, tmp_path, how, updates):
    job = run(spawn, tmp_path, how)
    assert job.wait(120) == 0, stderr_of(job)
    assert f"updates: {updates}\n" in job.stdout_path.read_text()
