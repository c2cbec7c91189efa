"""The replay, on a job that is plain PyTorch with a known deviation."""

import sys

import pytest
import torch

from everstep.commands.fault_injection.checker import checks, snapshots
from everstep.commands.fault_injection.checker.recipe import Recipe
from everstep.commands.fault_injection.checker.replay import replay

PLAIN = """
import torch

class Plain:
    def __init__(self, arguments):
        self.weights = torch.nn.Parameter(torch.ones(4))
        self.optimizer = torch.optim.SGD([self.weights], lr=1e-3, momentum=float(arguments[0]))

    def step(self, batches):
        self.weights.grad = torch.full((4,), float(batches[0][0]))
        self.optimizer.step()
"""
BATCHES = [[[number]] for number in range(1, 31)]


@pytest.fixture(autouse=True)
def _keeps_this_process_as_it_is():
    """The checker trains in processes of its own, so a recipe changes the one that it runs in."""
    threads = torch.get_num_threads()
    search_path = sys.path.copy()
    yield
    sys.path[:] = search_path
    torch.set_num_threads(threads)


def wrong_steps(folder, momentum, loses_state_at=None):
    """Return the steps at which the replay finds the job's weights wrong."""
    (folder / "plain.py").write_text(PLAIN)
    recipe = Recipe(folder / "plain.py", (str(momentum),))
    job = recipe.make()
    files = {}
    for number, batches in enumerate(BATCHES, start=1):
        if number == loses_state_at:
            job.optimizer.state.clear()
        job.step(batches)
        if number % 10 == 0:
            files[number] = folder / str(number)
            with files[number].open("wb") as stream:
                snapshots.write(stream, snapshots.parameters_of(job.optimizer))
            with files[number].with_suffix(snapshots.STATE_SUFFIX).open("wb") as stream:
                snapshots.write(stream, snapshots.state_of(job.optimizer))
    errors, _ = replay(recipe, BATCHES, files, [])
    return [number for number, error in errors.items() if error > checks.REPLAY_ERROR_MAX]


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_a_job_without_a_mistake_is_its_replay(tmp_path, momentum):
    assert wrong_steps(tmp_path, momentum) == []


@pytest.mark.parametrize(("step", "found_at"), [(10, 10), (11, 20)])
def test_a_lost_momentum_is_found_at_the_next_comparison_and_carried_into_no_other(
    tmp_path, step, found_at
):
    assert wrong_steps(tmp_path, 0.9, loses_state_at=step) == [found_at]
