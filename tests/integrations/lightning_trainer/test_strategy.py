"""Lightning's own Trainer, in two replica groups that are killed, come back, are stopped and started again."""

import csv
import importlib.util
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from everstep.errors import ConfigError
from tests.integrations.two_groups import EPOCHS, STEPS, assert_trained_once, told
from tests.support import proc
from tests.support.kit.agents import ROOT, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

if not any(importlib.util.find_spec(name) for name in ("lightning", "pytorch_lightning")):
    pytest.skip("Lightning is not installed", allow_module_level=True)

from everstep.integrations.lightning import EverstepStrategy
from tests.integrations.lightning_trainer.job import Net, dataset, digest_of, pl
from tests.integrations.lightning_trainer.runs import train

pytestmark = pytest.mark.extra

DEADLINE_S = 180.0  # importing a trainer takes seconds, in each of four processes, on two cores


def start(spawn: Spawner, folder: Path, **settings: Any) -> Spawned:
    """Two groups. Neither trains without the other, so what happens does not depend on how fast a worker starts."""
    program = str(ROOT / "tests/integrations/lightning_trainer/job.py")
    options = [
        "--replica-groups",
        "2",
        "--max-restarts",
        "3",
        program,
        str(folder),
        json.dumps(settings),
    ]
    return start_agent(spawn, folder, *options, OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")


def test_a_group_is_killed_and_rejoins_and_both_reach_the_loss_of_an_undisturbed_run(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start(spawn, tmp_path, max_epochs=EPOCHS, dies_at=25, weights=0)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert_trained_once(tmp_path)
    assert [line["began"] for line in told(tmp_path, "began")[0]] == [0, 25]
    one, other = told(tmp_path, "evaluated")
    assert one == other
    assert [line["evaluated"] for line in one] == [STEPS // 2, STEPS]
    assert one[1]["loss"] < one[0]["loss"] / 2
    ends = [own[0] for own in told(tmp_path, "ended")]
    assert [(end["ended"], end["epoch"]) for end in ends] == [(STEPS, EPOCHS)] * 2
    assert sorted(end["is_first"] for end in ends) == [False, True]
    (log,) = (tmp_path / "lightning_logs").glob("*/metrics.csv")
    with log.open() as file:
        logged = [int(row["step"]) for row in csv.DictReader(file) if row["loss"]]
    assert logged == list(range(9, STEPS, 10))
    (tmp_path / "calm").mkdir()
    undisturbed = start(spawn, tmp_path / "calm", max_epochs=EPOCHS, weights=0)
    assert undisturbed.wait(DEADLINE_S) == 0, undisturbed.output()
    # The batch that the dead group was at comes a step later.
    assert one[1]["loss"] == pytest.approx(
        told(tmp_path / "calm", "evaluated")[0][1]["loss"], rel=0.1
    )


def test_all_groups_stop_early_after_the_same_step_whoever_dies(
    spawn: Spawner, tmp_path: Path
) -> None:
    """No validation is better than the first one by so much."""
    agent = start(spawn, tmp_path, max_epochs=EPOCHS, dies_at=15, val_check_interval=10, patience=3)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    (end,), (other_end,) = told(tmp_path, "ended")
    validated = [line["evaluated"] for line in told(tmp_path, "evaluated")[1]]
    assert len(validated) == 4, "the first one, and three that were no better"
    assert end["ended"] == other_end["ended"] == validated[-1]


def test_when_the_group_that_writes_dies_before_a_checkpoint_the_next_one_writes_it_and_continues_with_the_log(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start(spawn, tmp_path, max_epochs=EPOCHS, dies_at=STEPS // 2, tensorboard=True)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    saved = {it.name for it in (tmp_path / "saved").iterdir()}
    assert saved == {f"epoch=0-step={STEPS // 2}.ckpt", f"epoch=1-step={STEPS}.ckpt", "last.ckpt"}
    assert stderr_of(agent).count("evaluating the share of group 0") == 1
    accumulator = importlib.import_module(
        "tensorboard.backend.event_processing.event_accumulator"
    ).EventAccumulator
    (run,) = (tmp_path / "lightning_logs").iterdir()
    logged = []
    for file in run.glob("events*"):
        events = accumulator(str(file)).Reload()
        logged += (
            [it.step for it in events.Scalars("loss")] if "loss" in events.Tags()["scalars"] else []
        )
    assert sorted(logged) == list(range(9, STEPS, 10))


def test_a_job_that_is_stopped_saves_and_the_same_command_resumes(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start(spawn, tmp_path, max_epochs=EPOCHS)
    wait_until(
        lambda: len(list(tmp_path.glob("*.jsonl"))) == 2 and len(told(tmp_path, "step")[1]) > 5,
        DEADLINE_S,
    )
    agent.kill(signal.SIGTERM)
    assert agent.wait(DEADLINE_S) == 92, agent.output()
    again = start(spawn, tmp_path, max_epochs=EPOCHS)
    assert again.wait(DEADLINE_S) == 0, again.output()
    first, second = [line["began"] for line in told(tmp_path, "began")[0]]
    assert first == 0
    assert 5 < second < STEPS
    assert_trained_once(tmp_path)


def test_the_example_trains_through_a_kill_and_resumes_from_its_last_checkpoint(
    spawn: Spawner, tmp_path: Path
) -> None:
    example, options = (
        str(ROOT / "examples/lightning_trainer.py"),
        ["--replica-groups", "2", "--max-restarts", "3"],
    )
    agent = start_agent(spawn, tmp_path, *options, example, str(tmp_path), OMP_NUM_THREADS="1")
    wait_until(lambda: list(tmp_path.glob("epoch=0-step=50.ckpt")), DEADLINE_S)
    workers = [
        it for it in proc.descendants(agent.pid) if f"-u {example}" in proc.command_line(it.pid)
    ]
    assert len(workers) == 2
    os.kill(workers[0].pid, signal.SIGKILL)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    saved = torch.load(tmp_path / "last.ckpt", weights_only=True)["global_step"]
    assert saved >= 250
    again = start_agent(spawn, tmp_path, *options, example, str(tmp_path), OMP_NUM_THREADS="1")
    assert again.wait(DEADLINE_S) == 0, again.output()
    # Lightning saved at a multiple of 50 steps. What came after it is trained again, and no more than that.
    assert (
        saved <= torch.load(tmp_path / "last.ckpt", weights_only=True)["global_step"] < saved + 50
    )


# ---- alone, in this process


@pytest.mark.parametrize(
    "settings",
    [
        {"max_epochs": 2},
        {"max_epochs": 2, "accumulate_grad_batches": 3, "gradient_clip_val": 0.1},
        {"max_steps": 17, "val_check_interval": 5},
        {"max_epochs": 3, "limit_train_batches": 5, "val_check_interval": 0.5},
        {"max_epochs": 3, "limit_train_batches": 1, "val_check_interval": 1},
        {"max_steps": 3, "logger": True, "callbacks": [pl.callbacks.LearningRateMonitor()]},
    ],
    ids=[
        "epochs",
        "accumulation",
        "steps",
        "part of an epoch",
        "one batch",
        "logged learning rate",
    ],
)
def test_alone_it_trains_as_the_trainer_does(tmp_path: Path, settings: dict[str, Any]) -> None:
    plain = train(tmp_path, "auto", **settings)
    ours = train(tmp_path, EverstepStrategy(), **settings)
    assert (ours.global_step, ours.current_epoch) == (plain.global_step, plain.current_epoch)
    assert ours.callback_metrics == plain.callback_metrics
    assert digest_of(ours.lightning_module) == digest_of(plain.lightning_module)


def test_it_trains_with_logging_turned_off(tmp_path):
    assert train(tmp_path, EverstepStrategy(), max_steps=2, log_every_n_steps=0).global_step == 2


class Gan(Net):
    """Two optimizers, which take turns."""

    def __init__(self) -> None:
        super().__init__(size=52, shuffle=False)
        self.automatic_optimization = False
        self.maker = torch.nn.Linear(4, 4)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        for optimizer, sign in zip(self.optimizers(), (1, -1), strict=True):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(sign * self.loss((self.maker(batch[0]), batch[1])))
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(part.parameters(), lr=0.01) for part in (self.layers, self.maker)]


def test_alone_it_trains_a_module_that_steps_several_optimizers_itself(tmp_path: Path) -> None:
    torch.manual_seed(1)
    modules = [Gan(), Gan()]
    modules[1].load_state_dict(modules[0].state_dict())
    plain, ours = (
        train(tmp_path, strategy, module, max_epochs=2)
        for strategy, module in zip(("auto", EverstepStrategy()), modules, strict=True)
    )
    assert (
        (ours.global_step, ours.current_epoch)
        == (plain.global_step, plain.current_epoch)
        == (52, 2)
    )
    assert digest_of(modules[1]) == digest_of(modules[0])


def test_an_accumulation_that_grows_does_not_end_the_training_early(tmp_path: Path) -> None:
    callbacks = [pl.callbacks.GradientAccumulationScheduler({1: 4})]
    ours = train(tmp_path, EverstepStrategy(), max_epochs=2, callbacks=callbacks)
    assert ours.global_step == 13 + 4


@pytest.mark.parametrize("step", [13, 17], ids=["between epochs", "within one"])
def test_a_run_resumes_from_a_checkpoint(tmp_path: Path, step: int) -> None:
    saves = pl.callbacks.ModelCheckpoint(
        dirpath=tmp_path, filename="{step}", every_n_train_steps=step, save_top_k=-1
    )
    whole = train(
        tmp_path, EverstepStrategy(), max_epochs=2, enable_checkpointing=True, callbacks=[saves]
    )
    rest = train(
        tmp_path, EverstepStrategy(), path=str(tmp_path / f"step={step}.ckpt"), max_epochs=2
    )
    assert (rest.global_step, rest.current_epoch) == (whole.global_step, whole.current_epoch)
    assert digest_of(rest.lightning_module) == digest_of(whole.lightning_module)


def test_what_would_go_wrong_is_refused(tmp_path: Path) -> None:
    trainer = train(tmp_path, EverstepStrategy(), max_steps=1)
    with pytest.raises(ConfigError, match="create a new Trainer"):
        trainer.fit(Net())
    with pytest.raises(ConfigError, match="has 2 devices"):
        train(tmp_path, EverstepStrategy(), max_steps=1, devices=2)
    module: Any = Net()
    module.train_dataloader = lambda: DataLoader(
        dataset(8), batch_size=4, sampler=DistributedSampler(dataset(8), 2, 0)
    )
    with pytest.raises(ConfigError, match="already shards the data across processes"):
        train(tmp_path, EverstepStrategy(), module)
