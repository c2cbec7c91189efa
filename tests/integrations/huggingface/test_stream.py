"""Hugging Face's Trainer on streaming datasets."""

import importlib
import itertools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import IterableDataset

import everstep as es
from everstep.errors import ConfigError
from everstep.integrations.huggingface import prepare
from tests.integrations.huggingface.runs import final_weights, run_groups, run_plain, told, trained
from tests.integrations.huggingface.tiny_trainer import make_trainer, tokens
from tests.support.processes import Spawner

pytestmark = pytest.mark.extra
pytest.importorskip("transformers")


@pytest.mark.parametrize(
    "stream",
    [{"shards": 1}, {"shards": 4, "accelerator_config": {"dispatch_batches": False}}],
    ids=["by batches", "by shards"],
)
def test_two_groups_match_two_plain_processes_through_a_kill(
    spawn: Spawner, tmp_path: Path, stream: dict[str, Any]
) -> None:
    settings = stream | {"max_steps": 12, "gradient_accumulation_steps": 2}
    settings |= {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 2, "save_total_limit": 1}
    run_groups(spawn, tmp_path, victim="0-0", dies_at=4, **settings)
    assert told(tmp_path, "began", "0-0") == [0, 4]
    assert told(tmp_path, "loaded") == []
    assert trained(tmp_path) == dict.fromkeys(range(48), 2)
    run_plain(spawn, tmp_path / "plain", **settings)
    torch.testing.assert_close(final_weights(tmp_path), final_weights(tmp_path / "plain"))


def test_a_shuffled_stream_continues_in_the_same_order_after_a_kill(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = {"shards": 4, "samples": 64, "buffer_size": 6, "state_every": 2, "max_steps": 16}
    log = run_groups(spawn, tmp_path, victim="1-0", dies_at=11, **settings)
    assert told(tmp_path, "began", "1-0") == [0, 11]
    assert trained(tmp_path) == dict.fromkeys(range(64), 1)
    assert "read again from its beginning" not in log


def test_a_group_rejoins_though_the_others_have_deleted_the_checkpoint_that_its_script_names(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = {"shards": 1, "save_steps": 2, "save_total_limit": 1}
    run_groups(spawn, tmp_path, max_steps=2, **settings)
    first = tmp_path / "out/checkpoint-2"
    run_groups(
        spawn, tmp_path, max_steps=12, resume=str(first), victim="1-0", dies_at=7, **settings
    )
    assert not first.exists()
    assert told(tmp_path, "began", "1-0") == [0, 2, 7]
    assert trained(tmp_path) == dict.fromkeys(range(48), 1)


def test_parts_of_unequal_length_are_each_trained_on_once_in_every_epoch(
    spawn: Spawner, tmp_path: Path
) -> None:
    """One part has 13 batches, and the other 12. So a group has nothing to read at the end."""
    settings = {"num_train_epochs": 3, "gradient_accumulation_steps": 3, "eval_strategy": "epoch"}
    run_groups(spawn, tmp_path, samples=50, has_length=True, **settings)
    assert trained(tmp_path) == dict.fromkeys(range(50), 3)
    assert len(told(tmp_path, "loss", "0-0")) == 3 + 1
    assert told(tmp_path, "loss", "0-0") == told(tmp_path, "loss", "1-0")


# ---- alone, in this process


class Stream(IterableDataset):
    def __iter__(self):
        return iter(tokens(50))


class EndlessWithLength(IterableDataset):
    def __iter__(self):
        return itertools.cycle(tokens(50))

    def __len__(self):
        return 40


def sharded(count: int = 50) -> Any:
    rows = [{name: it.tolist() for name, it in row.items()} for row in tokens(count)]
    return importlib.import_module("datasets").Dataset.from_list(rows).to_iterable_dataset(5)


def shuffled() -> Any:
    return sharded().shuffle(seed=1, buffer_size=16)


def streaming(folder: Path, stream: Any, *, is_plain: bool = False, **settings: Any) -> Any:
    trainer = make_trainer(folder, **{"max_steps": 12, "save_strategy": "steps"} | settings)
    trainer.train_dataset = stream
    if not is_plain:
        prepare(trainer)
    return trainer


@pytest.mark.parametrize(
    ("make", "settings"),
    [
        (Stream, {}),
        (EndlessWithLength, {"max_steps": -1, "num_train_epochs": 3, "eval_strategy": "epoch"}),
        (sharded, {}),
        (shuffled, {"eval_strategy": "epoch"}),
        (sharded, {"dataloader_num_workers": 2}),
    ],
    ids=["torch's", "with a length", "sharded", "shuffled", "workers"],
)
def test_alone_it_trains_and_resumes_to_the_plain_trainers_weights(
    tmp_path: Path, make: Callable[[], Any], settings: Any
) -> None:
    settings = settings | {"gradient_accumulation_steps": 3, "save_steps": 1}
    plain = streaming(tmp_path / "plain", make(), is_plain=True, **settings)
    plain.train()
    for checkpoint in (None, "ours/checkpoint-7", "plain/checkpoint-2"):
        trainer = streaming(tmp_path / "ours", make(), **settings)
        trainer.train(checkpoint and str(tmp_path / checkpoint))
        torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())
        steps = [[line["step"] for line in it.state.log_history] for it in (trainer, plain)]
        assert steps[0] == steps[1]


def test_a_stream_with_a_state_is_not_read_again_from_its_beginning(tmp_path: Path) -> None:
    read = []
    stream = sharded(1000).map(lambda row: read.append(row) or row)
    steps = 2 * es.ShardedLoader.STATE_EVERY + 5
    settings = {"save_steps": steps, "max_steps": steps + 2, "eval_strategy": "no"}
    whole = streaming(tmp_path, stream, **settings)
    whole.train()
    read.clear()
    resumed = streaming(tmp_path, stream, **settings)
    resumed.train(str(tmp_path / f"checkpoint-{steps}"))
    assert 0 < len(read) < steps * 4
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict())


def test_a_position_that_would_mean_other_samples_is_refused_with_the_remedy(
    tmp_path: Path,
) -> None:
    streaming(tmp_path, Stream(), max_steps=2).train()
    with pytest.raises(ConfigError, match=r"1 loader workers.*ignore_data_skip=True"):
        streaming(tmp_path, Stream(), dataloader_num_workers=2).train(True)
    streaming(tmp_path, Stream(), max_steps=3, ignore_data_skip=True).train(True)
    state = json.loads((tmp_path / "checkpoint-3/trainer_state.json").read_text())
    assert state["stateful_callbacks"]["everstep"]["begun"] == [[0, 1]]


def test_a_stream_that_can_be_read_only_once_is_an_error_in_its_second_epoch(
    tmp_path: Path,
) -> None:
    class Once(IterableDataset):
        samples = iter(tokens(8))

        def __iter__(self):
            return self.samples

    with pytest.raises(ConfigError, match="restarts on each call"):
        streaming(tmp_path, Once()).train()


def test_a_missing_checkpoint_is_an_error_if_no_other_group_trains(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        streaming(tmp_path, Stream()).train(str(tmp_path / "checkpoint-5"))
