"""Each of Lightning's own callbacks gets through injected faults, or is refused by name."""

import importlib.util

import pytest

from everstep.errors import ConfigError
from tests.integrations.fault_plan import deaths_in, files_in, leaves, run, written
from tests.support.kit.agents import script
from tests.support.ports import reserved_port

if not any(importlib.util.find_spec(name) for name in ("lightning", "pytorch_lightning")):
    pytest.skip("Lightning is not installed", allow_module_level=True)

from everstep.integrations.lightning import EverstepStrategy
from tests.integrations.lightning_trainer import stock_job as job
from tests.integrations.lightning_trainer.runs import GROUPS, train

pytestmark = pytest.mark.extra

REFUSED = ["BatchSizeFinder", "LearningRateFinder", "SpikeDetection"]
# These do nothing in `fit` until a subclass adds to them.
BASES = ["BaseFinetuning", "BasePredictionWriter", "Callback", "Checkpoint", "ProgressBar"]
# Each comes in the middle of an epoch.
FAULTS = {"main_dies": 15, "other_dies": 27, "is_full": [63, 74]}


def test_every_callback_in_lightnings_list_is_tried_here():
    tried = {name for names in job.SETS.values() for name in names}
    assert set(job.stock.__all__) <= {*tried, "ModelCheckpoint", *REFUSED, *BASES}


@pytest.mark.parametrize("callbacks", job.SETS)
def test_after_two_kills_a_stop_and_a_full_disk_all_is_as_in_an_undisturbed_run(
    spawn, tmp_path, callbacks
):
    calm, faulty = tmp_path / "calm", tmp_path / "faulty"
    run(spawn, calm, job.__file__, set=callbacks)
    # Lightning's checkpoints lack the masks of a pruning, so no resume could equal the calm run.
    plan = FAULTS | {"set": callbacks, "stops": None if callbacks == "pruning" else 38}
    log = run(spawn, faulty, job.__file__, code=92, **plan) if plan["stops"] else ""
    log += run(spawn, faulty, job.__file__, **plan)
    assert deaths_in(log) == 2, log
    assert "the checkpoint of step 65 was not written (OSError" in log
    assert written(faulty, "files-74") == written(faulty, "files-63")

    assert written(faulty, "end-0") == written(faulty, "end-1")
    expected = leaves(written(calm, "end-0"))
    assert leaves(written(faulty, "end-0")) == pytest.approx(expected, abs=2 * job.NOISE)
    assert files_in(faulty / "saved").keys() == files_in(calm / "saved").keys()


@pytest.mark.parametrize("name", REFUSED)
def test_a_callback_that_cannot_work_is_refused_by_name(tmp_path, monkeypatch, name):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setenv("REPLICA_GROUP_ID", "0")
    with reserved_port() as port:
        strategy = EverstepStrategy(lighthouse=f"127.0.0.1:{port}")
        with pytest.raises(ConfigError, match=f"does not work with {name}: .*[.] R"):
            train(tmp_path, strategy, max_steps=1, callbacks=[getattr(job.stock, name)()])


def test_a_pruning_that_no_rejoining_group_could_follow_is_named(spawn, tmp_path):
    fit = 'torch.manual_seed(0); fit(Net(), pl.callbacks.ModelPruning("l1_unstructured"), logger=False)'
    log = run(spawn, tmp_path, script(tmp_path, GROUPS + fit))
    assert log.count("Pass use_lottery_ticket_hypothesis=False") == 1
