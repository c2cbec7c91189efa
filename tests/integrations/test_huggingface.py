"""Hugging Face's own Trainer, in two replica groups that are killed, come back, are stopped and started again."""

import ast
import importlib
import importlib.util
import json
import os
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch

from everstep.errors import ConfigError, GroupDrained
from everstep.integrations.huggingface import prepare
from tests.integrations.huggingface.tiny_trainer import make_trainer
from tests.integrations.two_groups import EPOCHS, SAMPLES, STEPS, assert_trained_once, told
from tests.support import proc
from tests.support.kit.agents import ROOT, script, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

if importlib.util.find_spec("transformers") is None:
    pytest.skip(
        "transformers is not installed: `make test-extra` sees to it", allow_module_level=True
    )

DEADLINE_S = 180.0  # importing a trainer takes seconds, in each of four processes, on two cores
QUIET: dict[str, Any] = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": ""}

TRAIN = """
import hashlib, json, os, signal, sys
from pathlib import Path
import torch
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from everstep.integrations.huggingface import prepare

folder, settings = Path(sys.argv[1]), json.loads(sys.argv[2])
group = os.environ["REPLICA_GROUP_ID"]
dies_at, victim = settings.pop("dies_at", 0), settings.pop("victim", "1")
patience, min_replicas = settings.pop("patience", 0), settings.pop("min_replicas", 2)
dropout, weights = settings.pop("dropout", 0.1), settings.pop("weights", int(group))
dies_in = settings.pop("dies_in", 0)
drawn = []

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(dropout), torch.nn.Linear(8, 1))
    def forward(self, x, index, labels):
        if self.training:
            drawn.extend(index.tolist())
        return {"loss": torch.nn.functional.mse_loss(self.layers(x).squeeze(1), labels)}

class Watch(TrainerCallback):
    step = None
    def write(self, **what):
        with (folder / f"{group}.jsonl").open("a") as file:
            file.write(json.dumps(what) + "\\n")
    def on_train_begin(self, args, state, control, **_):
        self.write(began=state.global_step)
        self.step = state.global_step
    def on_step_begin(self, args, state, control, **_):
        if state.global_step + 1 == dies_in:
            # Each waits for the other to open the pipe, so both have drawn their batches.
            open(folder / "pipe", "r" if group == victim else "w").close()
            if group == victim:
                os._exit(0)
    def on_step_end(self, args, state, control, model, lr_scheduler, **_):
        if state.global_step > self.step:
            weights = torch.cat([p.detach().flatten() for p in model.parameters()]).numpy().tobytes()
            digest = hashlib.sha256(weights).hexdigest()
            self.write(step=state.global_step, samples=drawn, lr=lr_scheduler.get_last_lr()[0], digest=digest)
        self.step = state.global_step
        drawn.clear()
        if state.global_step == dies_at and group == victim and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    def on_save(self, args, state, control, **_):
        self.write(saved=state.global_step, writes=args.should_save)
    def on_log(self, args, state, control, logs, **_):
        if state.is_world_process_zero:
            self.write(logged=state.global_step)
    def on_evaluate(self, args, state, control, metrics, **_):
        self.write(evaluated=state.global_step, loss=metrics["eval_loss"])

def dataset(size):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return [{"x": x[i], "index": i, "labels": x[i].sum()} for i in range(size)]

torch.manual_seed(weights)  # each group would begin with its own
args = TrainingArguments(
    output_dir=str(folder / "out"), use_cpu=True, disable_tqdm=True, remove_unused_columns=False,
    per_device_train_batch_size=4, learning_rate=0.01, logging_steps=10, **{"report_to": "none"} | settings)
trainer = Trainer(model=Net(), args=args, train_dataset=dataset(480), eval_dataset=dataset(32), callbacks=[Watch()])
if patience:
    trainer.add_callback(EarlyStoppingCallback(patience, early_stopping_threshold=100.0))
prepare(trainer, min_replicas=min_replicas)
trainer.train(resume_from_checkpoint=True)
weights = torch.cat([p.detach().flatten() for p in trainer.model.parameters()]).numpy().tobytes()
Watch().write(ended=trainer.state.global_step, digest=hashlib.sha256(weights).hexdigest())
"""


def start(spawn: Spawner, folder: Path, **settings: Any) -> Spawned:
    """Two groups. Neither trains without the other, so what happens does not depend on how fast a worker starts."""
    program = script(folder, TRAIN)
    options = ["--replica-groups", "2", "--max-restarts", "3"]
    environment = QUIET | {"WANDB_MODE": "offline", "WANDB_DIR": str(folder)}
    return start_agent(
        spawn, folder, *options, program, str(folder), json.dumps(settings), **environment
    )


def test_a_group_is_killed_and_rejoins_and_both_reach_the_loss_of_an_undisturbed_run(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = {
        "num_train_epochs": EPOCHS,
        "eval_strategy": "steps",
        "eval_steps": 20,
        "dropout": 0.0,
        "weights": 0,
    }
    agent = start(
        spawn, tmp_path, dies_at=25, save_steps=20, load_best_model_at_end=True, **settings
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert_trained_once(tmp_path)
    assert [line["began"] for line in told(tmp_path, "began")[1]] == [0, 25]
    saves = [line["saved"] for own in told(tmp_path, "saved") for line in own if line["writes"]]
    assert sorted(saves) == list(range(20, STEPS + 1, 20))
    one, other = told(tmp_path, "evaluated")
    assert one == other
    (end,), (other_end,) = told(tmp_path, "ended")
    assert end == other_end
    assert end["ended"] == STEPS
    (tmp_path / "calm").mkdir()
    undisturbed = start(spawn, tmp_path / "calm", save_strategy="no", **settings)
    assert undisturbed.wait(DEADLINE_S) == 0, undisturbed.output()
    # The batch that the dead group was at comes a step later.
    assert one[-1]["loss"] == pytest.approx(
        told(tmp_path / "calm", "evaluated")[0][-1]["loss"], rel=0.2
    )


def test_all_groups_stop_early_after_the_same_step_and_one_logs_whoever_dies(
    spawn: Spawner, tmp_path: Path
) -> None:
    """No evaluation is better than the first one by so much."""
    best_model = {
        "eval_strategy": "steps",
        "eval_steps": 10,
        "metric_for_best_model": "loss",
        "greater_is_better": False,
    }
    agent = start(
        spawn, tmp_path, num_train_epochs=EPOCHS, dies_at=15, victim="0", patience=3, **best_model
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert [line["ended"] for own in told(tmp_path, "ended") for line in own] == [40, 40]
    logged = Counter(line["logged"] for own in told(tmp_path, "logged") for line in own)
    assert {step: logged[step] for step in (10, 20, 30, 40)} == {10: 2, 20: 2, 30: 2, 40: 3}, (
        "loss; evaluation; the end"
    )
    assert [line["began"] for line in told(tmp_path, "began")[0]] == [0, 15]


def test_when_the_group_that_writes_dies_another_one_writes_what_was_due_and_opens_the_loggers(
    spawn: Spawner, tmp_path: Path
) -> None:
    """Each of the Trainer's loggers is made in the main process alone."""
    loggers = ["tensorboard", "wandb"]
    agent = start(
        spawn,
        tmp_path,
        max_steps=60,
        dies_at=15,
        victim="0",
        min_replicas=1,
        save_steps=15,
        report_to=loggers,
    )
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "Traceback" not in stderr_of(agent)
    assert len(list((tmp_path / "out").glob("checkpoint-*/trainer_state.json"))) == 4
    assert 20 in [line["logged"] for line in told(tmp_path, "logged")[1]]
    logs = [file.read_bytes() for file in (tmp_path / "out/runs").glob("*/events*")]
    assert len(logs) >= 2
    assert all(b"everstep/goodput" in log for log in logs)
    assert len(list((tmp_path / "wandb").glob("offline-run-*"))) >= 2


def test_the_samples_of_a_group_that_dies_in_an_epochs_short_last_step_are_made_up_for(
    spawn: Spawner, tmp_path: Path
) -> None:
    """Each group has 60 batches in an epoch: eight steps of seven, and a ninth of four."""
    os.mkfifo(tmp_path / "pipe")
    settings = {"num_train_epochs": EPOCHS, "gradient_accumulation_steps": 7}
    # A schedule with an end would end the training before the samples are made up for.
    settings["lr_scheduler_type"] = "constant"
    agent = start(spawn, tmp_path, dies_in=9, min_replicas=1, eval_strategy="epoch", **settings)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    drawn = Counter(it for own in told(tmp_path, "step") for line in own for it in line["samples"])
    assert drawn == dict.fromkeys(range(SAMPLES), EPOCHS)
    survivors_evaluations, _ = told(tmp_path, "evaluated")
    assert len(survivors_evaluations) == EPOCHS


def test_a_job_that_is_stopped_saves_and_the_same_command_resumes(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start(spawn, tmp_path, num_train_epochs=EPOCHS)
    wait_until(
        lambda: len([*tmp_path.glob("?.jsonl")]) == 2 and len(told(tmp_path, "step")[0]) > 5,
        DEADLINE_S,
    )
    agent.kill(signal.SIGTERM)
    assert agent.wait(DEADLINE_S) == 92, agent.output()
    (checkpoint,) = (tmp_path / "out").iterdir()
    step = int(checkpoint.name.partition("-")[2])
    assert 5 < step < STEPS
    again = start(spawn, tmp_path, num_train_epochs=EPOCHS)
    assert again.wait(DEADLINE_S) == 0, again.output()
    assert [line["began"] for line in told(tmp_path, "began")[0]] == [0, step]
    assert_trained_once(tmp_path)


@pytest.fixture(scope="module")
def tokenizer() -> Any:
    """Of the pretrained model that the example tunes."""
    hugging_face = importlib.import_module("transformers")
    try:
        return hugging_face.AutoTokenizer.from_pretrained(
            "distilbert/distilgpt2", pad_token="<|endoftext|>"
        )
    except OSError as error:
        pytest.skip(f"distilgpt2 is neither here nor to be had from huggingface.co: {error}")


@pytest.mark.usefixtures("tokenizer")
def test_the_example_tunes_a_pretrained_model_through_a_kill_and_has_nothing_left_to_do_afterwards(
    spawn: Spawner, tmp_path: Path
) -> None:
    text, tuned, example = (
        tmp_path / "text.txt",
        tmp_path / "tuned",
        str(ROOT / "examples/huggingface.py"),
    )
    song = "{} green bottles are hanging on the wall, and if one of them should accidentally fall\n"
    text.write_text("".join(map(song.format, range(96))))
    command = ["--replica-groups", "2", "--max-restarts", "3", example, str(tuned), str(text)]
    environment = QUIET | {"HF_HUB_OFFLINE": None, "HF_DATASETS_CACHE": str(tmp_path / "datasets")}
    # By default, transformers 4 reports to every logger that is installed.
    environment["WANDB_MODE"] = "disabled"
    agent = start_agent(spawn, tmp_path, *command, **environment)
    first = _loss_in(agent.expect_line("'loss'", DEADLINE_S))
    workers = [
        it for it in proc.descendants(agent.pid) if f"-u {example}" in proc.command_line(it.pid)
    ]
    assert len(workers) == 2
    os.kill(workers[0].pid, signal.SIGKILL)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    (checkpoint,) = tuned.glob("checkpoint-*")
    state = json.loads((checkpoint / "trainer_state.json").read_text())
    assert state["global_step"] == state["max_steps"]
    assert state["log_history"][-1]["loss"] < first / 2
    assert (tuned / "final/model.safetensors").exists()
    again = start_agent(spawn, tmp_path, *command, **environment)
    assert again.wait(DEADLINE_S) == 0, again.output()
    assert "Traceback" not in stderr_of(again)
    assert list(tuned.glob("checkpoint-*")) == [checkpoint]


def _loss_in(line: str) -> float:
    return float(ast.literal_eval(line[line.index("{") :])["loss"])


# ---- alone, in this process


@pytest.mark.parametrize(
    "settings",
    [
        {
            "num_train_epochs": 2,
            "eval_strategy": "epoch",
            "save_strategy": "epoch",
            "load_best_model_at_end": True,
        },
        {
            "num_train_epochs": 2,
            "gradient_accumulation_steps": 2,
            "logging_strategy": "epoch",
            "warmup_steps": 3,
        },
        {
            "num_train_epochs": 1.5,
            "lr_scheduler_type": "cosine",
            "eval_on_start": True,
            "eval_strategy": "steps",
        },
        {
            "max_steps": 17,
            "gradient_accumulation_steps": 3,
            "eval_strategy": "steps",
            "eval_steps": 5,
        },
        {
            "num_train_epochs": 2,
            "lr_scheduler_type": "reduce_lr_on_plateau",
            "eval_strategy": "epoch",
        },
        {
            "adapts": True,
            "eval_strategy": "epoch",
            "save_strategy": "epoch",
            "load_best_model_at_end": True,
        },
    ],
    ids=["epochs", "accumulation", "half an epoch", "steps", "plateau", "adapter"],
)
def test_alone_it_trains_as_the_trainer_does(tmp_path: Path, settings: dict[str, Any]) -> None:
    plain = make_trainer(tmp_path / "plain", **settings)
    plain.train()
    prepared = make_trainer(tmp_path / "prepared", **settings)
    prepare(prepared)
    prepared.train()
    for one, other in zip(plain.model.parameters(), prepared.model.parameters(), strict=True):
        torch.testing.assert_close(one, other)
    told = [
        [
            {
                k: v
                for k, v in line.items()
                if "runtime" not in k and "per_second" not in k and "time" not in k
            }
            for line in it
        ]
        for it in (plain.state.log_history, prepared.state.log_history)
    ]
    for line, other_line in zip(*told, strict=True):
        assert line == pytest.approx(other_line, rel=1e-4)
    saved = [
        sorted(it.name for it in folder.glob("*"))
        for folder in (tmp_path / "plain", tmp_path / "prepared")
    ]
    assert saved[0] == saved[1]


def test_a_job_that_is_stopped_after_an_aborted_step_saves_the_schedule_of_the_last_committed_one(
    tmp_path: Path,
) -> None:
    hugging_face = importlib.import_module("transformers")
    trainer = make_trainer(tmp_path, max_steps=20, save_strategy="steps")
    prepare(trainer)
    manager = trainer._save_checkpoint.func.__self__.manager

    class Stops(hugging_face.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == 5:
                manager.report_error(RuntimeError("this step is aborted"))
                manager.drain()

    trainer.add_callback(Stops())
    with pytest.raises(GroupDrained):
        trainer.train()
    schedule = torch.load(tmp_path / "checkpoint-5/scheduler.pt", weights_only=True)
    assert schedule["last_epoch"] == 5


def test_an_epochs_short_last_step_is_made_again_if_it_aborts(tmp_path: Path) -> None:
    """An epoch has 13 batches: four steps of three, and a fifth of one."""
    hugging_face = importlib.import_module("transformers")
    settings = {"num_train_epochs": 2, "gradient_accumulation_steps": 3}
    plain = make_trainer(tmp_path / "plain", **settings)
    plain.train()
    trainer = make_trainer(tmp_path / "prepared", **settings)
    prepare(trainer)
    manager = trainer._save_checkpoint.func.__self__.manager
    steps_to_abort = [5]

    class Aborts(hugging_face.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, **_):
            if state.global_step + 1 in steps_to_abort:
                steps_to_abort.clear()
                manager.report_error(RuntimeError("this step is aborted"))

    trainer.add_callback(Aborts())
    trainer.train()
    assert not steps_to_abort
    torch.testing.assert_close(trainer.model.state_dict(), plain.model.state_dict())


def test_what_would_go_wrong_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not work with auto_find_batch_size"):
        prepare(make_trainer(tmp_path, auto_find_batch_size=True))


def test_a_second_training_of_one_trainer_is_refused(tmp_path: Path) -> None:
    trainer = make_trainer(tmp_path, max_steps=1)
    prepare(trainer)
    trainer.train()
    with pytest.raises(ConfigError, match="create a new Trainer"):
        trainer.train()
