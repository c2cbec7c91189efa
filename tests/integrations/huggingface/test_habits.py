"""What scripts for Hugging Face's Trainer commonly do, in replica groups that fail."""

import importlib
import json
import signal

import pytest
import torch

from everstep.errors import GroupDrained
from everstep.integrations.huggingface import prepare
from tests.integrations.huggingface.runs import final_weights, run_groups, run_plain, told, trained
from tests.integrations.huggingface.tiny_trainer import make_trainer

pytestmark = pytest.mark.extra
pytest.importorskip("transformers")

TOKENS_IN_SAMPLE = 8


def saved_steps(folder):
    files = folder.glob("out*/checkpoint-*/trainer_state.json")
    return sorted(json.loads(file.read_text())["global_step"] for file in files)


@pytest.mark.parametrize("output", ["same folder", "folder of each start"])
def test_after_the_death_of_all_the_job_resumes_from_its_own_checkpoint_with_its_totals(
    spawn, tmp_path, output
):
    foreign = tmp_path / "out/checkpoint-100"
    foreign.mkdir(parents=True)
    state = {"global_step": 100, "epoch": 9, "stateful_callbacks": {}}
    (foreign / "trainer_state.json").write_text(json.dumps(state))
    settings = {"max_steps": 10, "save_steps": 4, "include_num_input_tokens_seen": "all"}
    is_same = output == "same folder"
    log = run_groups(
        spawn, tmp_path, resume=None, victim="all", dies_at=6, has_same_output=is_same, **settings
    )
    assert told(tmp_path, "began") == [0, 4, 0, 4]
    assert (f"begins at step 0, although {foreign} exists" in log) == is_same
    assert told(tmp_path, "tokens") == [[10 * 4 * TOKENS_IN_SAMPLE] * 2] * 2
    if is_same:
        run_plain(spawn, tmp_path / "plain", **settings)
        torch.testing.assert_close(final_weights(tmp_path), final_weights(tmp_path / "plain"))
        assert told(tmp_path, "flos") == told(tmp_path / "plain", "flos")


def test_a_model_that_is_saved_under_other_names_resumes_with_all_its_weights(tmp_path):
    hugging_face = importlib.import_module("transformers")

    def trained_vit(resume):
        args = make_trainer(tmp_path, max_steps=4, save_strategy="steps", save_steps=2).args
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
        config = hugging_face.ViTConfig(image_size=8, patch_size=4, num_hidden_layers=1, **sizes)
        images = [{"pixel_values": torch.rand(3, 8, 8), "labels": n % 2} for n in range(16)]
        model = hugging_face.ViTForImageClassification(config)
        trainer = hugging_face.Trainer(model, args, train_dataset=images)
        prepare(trainer)
        trainer.train(resume_from_checkpoint=resume)
        return model.state_dict()

    torch.testing.assert_close(trained_vit(None), trained_vit(str(tmp_path / "checkpoint-2")))


def test_the_totals_count_each_trained_sample_once_through_a_rejoin(spawn, tmp_path):
    settings = {"max_steps": 100_000, "include_num_input_tokens_seen": "all", "save_strategy": "no"}
    run_groups(
        spawn, tmp_path, min_replicas=1, victim="0-0", dies_at=3, steps_after_rejoin=8, **settings
    )
    (steps,) = set(told(tmp_path, "ended"))
    first, second = told(tmp_path, "tokens")
    assert first == second
    # What a group draws while it catches up is not trained on.
    samples = round(told(tmp_path, "epoch")[0] * 48)
    assert 2 * steps < samples < 4 * steps
    assert first == [samples * TOKENS_IN_SAMPLE] * 2


def test_one_group_prepares_the_data_and_nobody_waits_for_what_one_group_asks_for(spawn, tmp_path):
    """Group 0 is the main one. Group 1 has to pass its requests on, but for that of step 10."""
    asks = {"0-0": {"should_save": [4, 7, 9]}, "1-0": {"should_save": [1, 7, 10, 12]}}
    asks["1-0"]["should_evaluate"] = [5]
    log = run_groups(spawn, tmp_path, max_steps=15, save_strategy="no", asks=asks, prepares=True)
    assert len(told(tmp_path, "prepared")) == 1
    assert saved_steps(tmp_path) == [2, 4, 7, 9, 13]
    assert "did not answer" not in log
    assert told(tmp_path, "ended") == [15, 15]


def test_with_jit_checkpoints_a_group_that_gets_sigterm_leaves_and_the_other_trains_on(
    spawn, tmp_path
):
    settings = {"max_steps": 12, "enable_jit_checkpoint": True, "save_strategy": "no"}
    settings |= {"victim": "0-0", "dies_at": 4, "dies_of": signal.SIGTERM}
    log = run_groups(spawn, tmp_path, min_replicas=1, **settings)
    assert "did not answer" not in log
    assert told(tmp_path, "step", "0-0") == [1, 2, 3, 4, 5]
    assert told(tmp_path, "ended") == [12]
    assert trained(tmp_path) == dict.fromkeys(range(5 * 4 + 7 * 2), 1)


def test_with_jit_checkpoints_the_last_group_saves_at_sigterm_and_does_not_claim_success(tmp_path):
    trainer = make_trainer(tmp_path, max_steps=20, enable_jit_checkpoint=True)
    prepare(trainer)

    class Signals(importlib.import_module("transformers").TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            if state.global_step == 4:
                signal.raise_signal(signal.SIGTERM)

    trainer.add_callback(Signals())
    with pytest.raises(GroupDrained):
        trainer.train()
    (state,) = tmp_path.glob("checkpoint-*/trainer_state.json")
    assert json.loads(state.read_text())["global_step"] == trainer.state.global_step


def test_batches_that_are_grouped_by_length_are_trained_once_through_a_kill(spawn, tmp_path):
    settings = {"num_train_epochs": 2, "train_sampling_strategy": "group_by_length"}
    run_groups(spawn, tmp_path, victim="0-0", dies_at=4, **settings)
    assert trained(tmp_path) == dict.fromkeys(range(48), 2)
    assert told(tmp_path, "ended") == [24, 24]
