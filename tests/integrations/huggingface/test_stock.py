"""The Trainer's own callbacks and checkpoints, through injected faults."""

import importlib
import json
import pkgutil
from pathlib import Path

import pytest

from everstep.errors import ConfigError
from everstep.integrations.huggingface import prepare
from tests.integrations.fault_plan import deaths_in, files_in, leaves, run, written
from tests.integrations.huggingface.tiny_trainer import make_trainer

pytestmark = pytest.mark.extra
transformers = pytest.importorskip("transformers")

JOB = str(Path(__file__).with_name("stock_job.py"))
FAULTS = {"main_dies": 15, "other_dies": 27, "stops": 38, "is_full": [63, 74]}
# These send to a service, and keep no state in a checkpoint. test_huggingface.py tries W&B's.
SERVICES = {"azure_ml", "clearml", "codecarbon", "comet_ml", "dagshub", "dvclive", "flyte"}
SERVICES |= {"kubeflow", "mlflow", "neptune", "swanlab", "trackio", "wandb"}


def stock_callbacks():
    """Return the names of the library's callbacks, other than those for a service."""
    for module in pkgutil.iter_modules(transformers.__path__):
        if module.name.startswith("trainer"):
            importlib.import_module(f"transformers.{module.name}")
    loggers = importlib.import_module("transformers.integrations.integration_utils")
    for_services = {it for name, it in loggers.INTEGRATION_TO_CALLBACK.items() if name in SERVICES}
    kinds = set(transformers.TrainerCallback.__subclasses__()) - for_services
    names = {it.__name__ for it in kinds if it.__module__.startswith("transformers.")}
    return names - {"CallbackHandler", "NotebookProgressCallback"}


def test_after_two_kills_a_stop_and_a_full_disk_all_is_as_in_an_undisturbed_run(spawn, tmp_path):
    calm, faulty = tmp_path / "calm", tmp_path / "faulty"
    run(spawn, calm, JOB)
    assert stock_callbacks() <= set(written(calm, "end-0")["used"])

    log = run(spawn, faulty, JOB, code=92, **FAULTS)
    assert deaths_in(log) == 2, log
    assert all((it / "added").exists() for it in faulty.glob("saved/checkpoint-*"))
    log = run(spawn, faulty, JOB, **FAULTS)
    assert " died" not in log
    assert "the checkpoint of step 65 was not written (" in log
    assert written(faulty, "files-74") == written(faulty, "files-63")

    assert written(faulty, "end-0") == written(faulty, "end-1")
    assert leaves(written(faulty, "end-0")) == pytest.approx(leaves(written(calm, "end-0")))
    assert files_in(faulty / "saved").keys() == files_in(calm / "saved").keys()


def test_a_job_whose_last_save_is_refused_trains_to_its_end_and_exits_with_1(spawn, tmp_path):
    log = run(spawn, tmp_path, JOB, code=1, is_full=[88, 1000])
    assert "the job's last checkpoint, of step 96, was not written" in log
    assert written(tmp_path, "end-0")["best"][0] == "saved/checkpoint-85"
    assert written(tmp_path, "end-0") == written(tmp_path, "end-1")


def test_without_an_agent_a_refused_last_save_raises_after_the_last_step(tmp_path):
    trainer = make_trainer(tmp_path, max_steps=4, save_strategy="steps", save_steps=2)
    prepare(trainer)
    # A file lies where each checkpoint's folder would be.
    for step in (2, 4):
        (tmp_path / f"checkpoint-{step}").touch()
    with pytest.raises(OSError, match="last checkpoint, of step 4, was not written"):
        trainer.train()
    assert trainer.state.global_step == 4


def trained(folder, resume=None, steps=4):
    trainer = make_trainer(folder, max_steps=steps, save_strategy="steps", save_steps=2)
    prepare(trainer)
    trainer.train(resume_from_checkpoint=resume)
    return trainer


@pytest.mark.parametrize("name", ["trainer_state.json", "model.safetensors", "optimizer.pt"])
@pytest.mark.parametrize("share", [0, 0.5], ids=["empty", "half"])
def test_a_resume_takes_the_newest_whole_checkpoint_and_names_the_other(
    tmp_path, caplog, name, share
):
    trained(tmp_path)
    file = tmp_path / "checkpoint-4" / name
    file.write_bytes(file.read_bytes()[: int(share * file.stat().st_size)])
    trained(tmp_path, resume=True, steps=3)
    assert (
        f"{file.parent} is incomplete, and is skipped: its {name} is truncated" in caplog.messages
    )
    state = json.loads((tmp_path / "checkpoint-3/trainer_state.json").read_text())
    assert [line["step"] for line in state["log_history"]] == [1, 2, 3]
    assert not any("begins at step 0" in line for line in caplog.messages)


@pytest.mark.parametrize("name", ["trainer_state.json", "model.safetensors", "optimizer.pt"])
def test_an_unreadable_checkpoint_is_not_replaced_by_an_older_one(tmp_path, name):
    trained(tmp_path)
    file = tmp_path / "checkpoint-4" / name
    file.unlink()
    # The first read of this file gives EIO, since address 0 is not mapped.
    file.symlink_to("/proc/self/mem")
    with pytest.raises(OSError, match=r"Errno|os error"):
        trained(tmp_path, resume=True)


def test_a_job_does_not_begin_anew_beside_checkpoints_that_are_all_damaged(tmp_path):
    trained(tmp_path, steps=2)
    (tmp_path / "checkpoint-2/optimizer.pt").write_bytes(b"")
    with pytest.raises(ConfigError, match=r"checkpoint-2 is incomplete.*delete it"):
        trained(tmp_path, resume=True)
