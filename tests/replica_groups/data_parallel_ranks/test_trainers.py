"""Hugging Face's Trainer, accelerate and Lightning train one model under torchrun's command line."""

import importlib.util

import pytest
import torch

from tests.replica_groups.data_parallel_ranks.recipe import committed, replay, weights_of
from tests.replica_groups.data_parallel_ranks.trainers import RECIPE
from tests.support.kit.agents import ROOT, start_agent, stderr_of
from tests.support.kit.loop import assert_same_weights

pytestmark = [
    pytest.mark.extra,
    pytest.mark.skipif(
        importlib.util.find_spec("transformers") is None,
        reason="the trainers are not installed: `make test-extra` sees to it",
    ),
    pytest.mark.parametrize("kind", ["huggingface", "accelerate", "lightning"]),
]

DEADLINE_S = 500.0
PROGRAM = ("-m", "tests.replica_groups.data_parallel_ranks.trainers")


def assert_one_model(folder, workers):
    """All ranks have the same bits, those of a replay, and each sample was trained on once."""
    finals = [torch.load(file) for file in sorted(folder.glob("final-*"))]
    assert [is_main for _, is_main in finals] == [True] + [False] * (workers - 1)
    assert_same_weights([weights_of(state) for state, _ in finals])
    steps, _ = committed(folder)
    assert len(steps) == RECIPE.steps
    assert len(steps[0]) == len(steps[-1]) == workers
    samples = [sample for step in steps for own in step for ids in own for sample in ids]
    assert len(set(samples)) == len(samples)
    replayed = replay(RECIPE, torch.load(folder / "initial.pt"), steps)
    torch.testing.assert_close(weights_of(finals[0][0]), weights_of(replayed))


def test_a_world_of_a_trainer_starts_again_as_replica_groups(spawn, tmp_path, kind):
    arguments = ("--nproc-per-node=2", *PROGRAM, kind, str(tmp_path))
    agent = start_agent(spawn, tmp_path, *arguments, DEVICES="2")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert stderr_of(agent).count("each of the 2 workers is a replica group") == 1
    assert_one_model(tmp_path, workers=2)


def test_groups_of_several_ranks_train_one_model_through_a_kill_and_a_rejoin(spawn, tmp_path, kind):
    options = ("--replica-groups=2", "--nproc-per-node=2", "--max-restarts=auto")
    agent = start_agent(
        spawn, tmp_path, *options, *PROGRAM, kind, str(tmp_path), "1-1", DEVICES="2"
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert (tmp_path / "died").exists()
    assert_one_model(tmp_path, workers=4)


def test_under_torchrun_itself_the_ranks_are_one_group(spawn, tmp_path, kind):
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")
    environment = {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}", "DEVICES": "3"}
    run = spawn([*torchrun, "--nproc-per-node=3", *PROGRAM, kind, str(tmp_path)], env=environment)
    assert run.wait(DEADLINE_S) == 0, run.output()
    assert_one_model(tmp_path, workers=3)
