"""`prepare(trainer, exact=True)`: the Trainer's weights depend on no failure and no number of groups."""

import pytest
import torch

from everstep.errors import ConfigError
from everstep.integrations.huggingface import prepare
from tests.integrations.huggingface.runs import final_weights, run_groups, run_plain, told
from tests.integrations.huggingface.tiny_trainer import make_trainer

pytestmark = pytest.mark.extra
pytest.importorskip("transformers")

# The weights are float32, and move by about 0.01 in each step.
ROUNDING = {"rtol": 0, "atol": 2e-6}


def test_two_groups_match_the_plain_trainer_through_a_kill(spawn, tmp_path):
    settings = {"num_train_epochs": 2, "gradient_accumulation_steps": 2}
    failing = {"victim": "0-0", "dies_at": 5, "min_replicas": 1}
    log = run_groups(spawn, tmp_path, options={"exact": True}, **failing, **settings)
    assert "group 0 died" in log
    assert "everstep help exact" not in log
    run_plain(spawn, tmp_path / "plain", **settings)
    assert set(told(tmp_path, "ended")) == set(told(tmp_path / "plain", "ended")) == {12}
    torch.testing.assert_close(
        final_weights(tmp_path), final_weights(tmp_path / "plain"), **ROUNDING
    )


def test_with_dropout_three_groups_that_fail_match_one_that_does_not(spawn, tmp_path):
    # The third group has no batch until another dies, and an epoch is no whole number of steps.
    settings = {"options": {"exact": True, "global_batch_size": 4}, "samples": 22, "dropout": 0.3}
    settings |= {"num_train_epochs": 3, "train_sampling_strategy": "random", "min_replicas": 1}
    (tmp_path / "alone").mkdir()
    run_groups(spawn, tmp_path / "alone", groups=1, **settings)
    run_groups(spawn, tmp_path, groups=3, victim="1-0", dies_at=5, **settings)
    assert set(told(tmp_path, "ended")) == {17}
    torch.testing.assert_close(
        final_weights(tmp_path), final_weights(tmp_path / "alone"), **ROUNDING
    )


def test_an_order_that_is_not_plain_is_refused(tmp_path):
    trainer = make_trainer(tmp_path, train_sampling_strategy="group_by_length")
    prepare(trainer, exact=True)
    with pytest.raises(ConfigError, match="exact=True needs a dataset with a length"):
        trainer.train()


def test_a_global_batch_size_needs_exact(tmp_path):
    with pytest.raises(ConfigError, match="only together with exact=True"):
        prepare(make_trainer(tmp_path), global_batch_size=8)
