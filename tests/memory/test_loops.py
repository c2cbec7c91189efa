"""Loops and loaders of many shapes end as they would have without the kills (recipes.py)."""

import itertools
import json

import pytest

from tests.memory import recipes
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 240.0
ONE_OF_EACH_KIND = (
    *("no_workers", "persistent", "stream", "stateful", "two_iterators"),
    *("accumulates_across_epochs", "validates_in_our_loops", "logs_through_a_generator"),
)


def results_of(spawn, folder, kills, *names):
    arguments = ("--no-standby", recipes.__file__, str(kills), *names)
    agent = start_agent(spawn, folder, *arguments, OMP_NUM_THREADS="1")
    if kills == "all":
        # Each kill has its own deadline, since a sweep has dozens of them.
        first_result = json.loads(agent.read_line(DEADLINE_S))
        for _ in first_result["expected"]["bodies"][1:]:
            agent.read_line(DEADLINE_S)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    results = [json.loads(line) for line in agent.stdout_path.read_text().splitlines()]
    assert {result["name"] for result in results} == set(names)
    for result in results:
        what = result["name"], result["kills"]
        assert not any(result["survived"]), what
        assert result["end"] == result["expected"]["end"], what
        # The loop body runs only from the checkpoint on.
        first = result["bodies"][0]
        assert result["bodies"] == result["expected"]["bodies"][first:], what
        assert first >= result["kills"][-1] - 5, what
    assert "differs" not in stderr_of(agent)
    assert "has raised" not in stderr_of(agent)
    assert "memory.iter(" not in stderr_of(agent)
    return {result["name"]: result for result in results}


def groups_of_recipes():
    """One job for all recipes would come close to its deadline."""
    yield ONE_OF_EACH_KIND
    others = [name for name in recipes.RECIPES if name not in ONE_OF_EACH_KIND]
    for names in itertools.batched(others, 8, strict=False):
        yield pytest.param(names, marks=pytest.mark.soak(release=True))


@pytest.mark.parametrize("names", list(groups_of_recipes()), ids=lambda it: it[0])
def test_two_kills_change_no_batch_no_random_number_and_no_weight(spawn, tmp_path, names):
    for name, result in results_of(spawn, tmp_path, [5, 13], *names).items():
        batches = len(result["bodies"])
        # These loaders load nothing that comes before the checkpoint.
        if per_batch := {"no_workers": 2, "only_enumerate": 1, "stateful": 1}.get(name):
            assert result["loads"] == per_batch * batches
        # A logger gets the pass's first batch in place of all that come before the checkpoint.
        if name == "logs_through_a_generator":
            assert result["loads"] <= 2 * (batches + 1)
        # Each of the workers but one may load one batch again.
        if name == "workers":
            assert result["loads"] <= 2 * (batches + 2)


@pytest.mark.soak
@pytest.mark.parametrize("name", recipes.RECIPES)
def test_a_kill_in_any_iteration_changes_nothing(spawn, tmp_path, name):
    results_of(spawn, tmp_path, "all", name)


@pytest.mark.extra
def test_the_loaders_of_torchdata_and_accelerate_continue_with_the_same_augmentations(
    spawn, tmp_path
):
    results_of(spawn, tmp_path, [7, 13], *recipes.WITH_LIBRARIES)
