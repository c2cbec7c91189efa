"""The Trainer's own callbacks in a job with injected faults: `stock_job.py FOLDER PLAN`.

All samples are equal, so the weights do not depend on which of them a failure puts off.
"""

import json
import os
import sys
from pathlib import Path

import torch
import transformers
from transformers.trainer_callback import ExportableState

from everstep.integrations.huggingface import prepare
from tests.integrations.fault_plan import FaultPlan

STEPS = 96


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x).squeeze(1) - labels).square().mean() / 1000}


class Counts(transformers.TrainerCallback, ExportableState):
    """Has its state among its arguments, as TrainerControl has, and adds a file to each checkpoint."""

    def __init__(self, evaluations=0):
        self.evaluations = evaluations

    def on_evaluate(self, args, state, control, **_):
        self.evaluations += 1

    def on_save(self, args, state, control, **_):
        if args.should_save:
            Path(args.output_dir, f"checkpoint-{state.global_step}", "added").touch()

    def state(self):
        return {"args": {"evaluations": self.evaluations}, "attributes": {}}


def main():
    folder, plan = Path(sys.argv[1]), json.loads(sys.argv[2])
    os.chdir(folder)
    os.environ |= {"WANDB_MODE": "offline", "TENSORBOARD_LOGGING_DIR": "board"}
    faults = FaultPlan(folder, plan)

    class InjectsFaults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            faults.after_step(state.global_step, is_main=state.is_world_process_zero)

    settings = {}
    if hasattr(transformers.TrainingArguments, "enable_jit_checkpoint"):
        settings["enable_jit_checkpoint"] = True
    else:
        settings["logging_dir"] = "board"
    args = transformers.TrainingArguments(
        "saved",
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=1,
        learning_rate=0.01,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=5,
        save_steps=5,
        save_total_limit=2,
        metric_for_best_model="loss",
        load_best_model_at_end=True,
        restore_callback_states_from_checkpoint=True,
        report_to=plan.get("loggers", "tensorboard"),
        **settings,
    )
    # No evaluation is better than the first by so much.
    stops_early = transformers.EarlyStoppingCallback(1000, early_stopping_threshold=100.0)
    callbacks = [InjectsFaults(), stops_early, Counts(), transformers.PrinterCallback()]
    samples = [{"x": torch.ones(4), "labels": torch.tensor(30.0)}] * 24
    torch.manual_seed(0)
    trainer = transformers.Trainer(
        Net(4, 1), args, train_dataset=samples, eval_dataset=samples[:1], callbacks=callbacks
    )
    used = [type(it).__name__ for it in trainer.callback_handler.callbacks]
    prepare(trainer, min_replicas=2)
    trainer.train(resume_from_checkpoint=True)
    stateful = [it for it in trainer.callback_handler.callbacks if isinstance(it, ExportableState)]
    faults.write_end(
        used=used,
        step=trainer.state.global_step,
        weights=[it.tolist() for it in trainer.model.parameters()],
        best=[trainer.state.best_model_checkpoint, trainer.state.best_metric],
        losses=[it["eval_loss"] for it in trainer.state.log_history if "eval_loss" in it],
        callbacks={type(it).__name__: it.state() for it in stateful},
    )


if __name__ == "__main__":
    main()
