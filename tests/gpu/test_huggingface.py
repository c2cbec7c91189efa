"""Hugging Face's Trainer with FSDP2, which accelerate allows only on GPUs."""

from pathlib import Path

import pytest
import torch

from tests.gpu import EMULATED
from tests.integrations.huggingface.runs import final_weights, run_groups, run_plain, told, trained
from tests.support.processes import Spawner

pytestmark = EMULATED

FSDP = {"fsdp": True, "gpus": 2}


def test_sharded_groups_match_the_plain_trainer_through_a_kill_of_the_writer_and_a_resume(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = {"shards": 1, "max_steps": 6, "gradient_accumulation_steps": 2}
    settings |= {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "save_total_limit": 2}
    log = run_groups(spawn, tmp_path, victim="0-1", dies_at=2, **FSDP, **settings)
    assert "default group" not in log
    assert told(tmp_path, "began", "0-1") == [0, 2]
    assert sorted(told(tmp_path, "saved")) == [2, 4, 6]
    assert sorted(it.name for it in tmp_path.glob("out/checkpoint-*")) == [
        "checkpoint-4",
        "checkpoint-6",
    ]
    weights = final_weights(tmp_path)
    assert told(tmp_path, "held") == [sum(it.numel() for it in weights.values()) // 2] * 4

    plain = tmp_path / "plain"
    run_plain(spawn, plain, per_device_train_batch_size=4, **settings)
    torch.testing.assert_close(weights, final_weights(plain))
    assert told(tmp_path, "loss", "1-0") == pytest.approx(told(plain, "loss", "plain-0"), rel=1e-5)

    resumed = tmp_path / "resumed"
    resumed.mkdir()
    run_groups(spawn, resumed, resume=str(tmp_path / "out/checkpoint-4"), **FSDP, **settings)
    assert told(resumed, "began") == [4] * 4
    torch.testing.assert_close(final_weights(resumed), weights)


def test_sharded_groups_save_when_they_are_stopped_and_fewer_continue_to_the_best_model(
    spawn: Spawner, tmp_path: Path
) -> None:
    config = {"state_dict_type": "SHARDED_STATE_DICT", "activation_checkpointing": True}
    settings = FSDP | {"fsdp": "full_shard auto_wrap", "fsdp_config": config, "bf16": True}
    settings |= {"num_train_epochs": 2, "eval_strategy": "epoch", "save_strategy": "epoch"}
    settings |= {"load_best_model_at_end": True}
    run_groups(spawn, tmp_path, stops_at=1, code=92, **settings)
    step = max(told(tmp_path, "step"))
    run_groups(spawn, tmp_path, groups=1, min_replicas=1, **settings)
    assert told(tmp_path, "began", "0-0") == [0, step]
    assert trained(tmp_path) == dict.fromkeys(range(48), 2)
    *losses, final = told(tmp_path, "loss", "0-0")
    assert final == pytest.approx(min(losses))


def test_a_sharded_group_rejoins_while_the_other_trains_and_deletes_checkpoints(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = FSDP | {"shards": 4, "max_steps": 10_000, "save_steps": 3, "save_total_limit": 1}
    settings |= {"eval_strategy": "steps", "eval_steps": 2, "min_replicas": 1}
    run_groups(spawn, tmp_path, victim="1-0", dies_at=5, steps_after_rejoin=12, **settings)
    _, rejoined_at = told(tmp_path, "began", "1-0")
    assert rejoined_at > 5
    assert told(tmp_path, "ended") == [rejoined_at + 12] * 4
    assert told(tmp_path, "loaded") == []
    # Each group makes the last evaluation by itself, after the training.
    assert told(tmp_path, "loss", "0-0")[-1] == told(tmp_path, "loss", "1-0")[-1]


def test_fsdp1_is_refused_with_the_remedy(spawn: Spawner, tmp_path: Path) -> None:
    log = run_groups(
        spawn, tmp_path, gpus=1, groups=1, code=90, fsdp=True, fsdp_config={"version": 1}
    )
    assert "does not work with FSDP1: use FSDP2 instead" in log


def test_exact_sharded_groups_match_the_plain_trainer_through_a_kill(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = {"max_steps": 6, "gradient_accumulation_steps": 2}
    failing = {"victim": "0-1", "dies_at": 2, "min_replicas": 1}
    log = run_groups(spawn, tmp_path, options={"exact": True}, **failing, **FSDP, **settings)
    assert "group 0 died" in log
    run_plain(spawn, tmp_path / "plain", per_device_train_batch_size=4, **settings)
    torch.testing.assert_close(final_weights(tmp_path), final_weights(tmp_path / "plain"))
