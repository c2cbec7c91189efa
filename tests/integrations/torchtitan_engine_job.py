"""torchtitan 0.4 or 0.5 on CPUs, with a smaller model than the example's. It takes their options.

The variable PLAN has the test's settings, as JSON, since these releases have no options for them.
"""

# torchtitan picks its device when it is imported, so its imports follow the emulation.
# ruff: noqa: E402

import hashlib
import json
import os
import sys
from dataclasses import dataclass, fields
from pathlib import Path

import torch

from tests.integrations.torchtitan_on_cpus import pretend_that_the_cpu_is_a_gpu

PLAN = json.loads(os.environ["PLAN"])


if __name__ == "__main__":
    pretend_that_the_cpu_is_a_gpu()
    from torchtitan.train import main

    sys.exit(main())

from torchtitan.components.optim.ema import EMA
from torchtitan.observability import metrics
from torchtitan.trainer import Trainer

from tests.integrations.fault_plan import FaultPlan
from tests.integrations.torchtitan_engine_model import IS_0_4, small_llama


def digest_of(tensors):
    local = [getattr(it, "to_local", it.detach)().detach().flatten() for it in tensors]
    return hashlib.sha256(torch.cat(local).numpy().tobytes()).hexdigest()


class Watched(Trainer):
    """Writes a line for each step into GROUP.jsonl."""

    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    has_begun = False

    def write(self, **what):
        file = Path(self.config.dump_folder, os.environ["REPLICA_GROUP_ID"] + ".jsonl")
        with file.open("a") as lines:
            lines.write(json.dumps(what | {"rank": int(os.environ["RANK"])}) + "\n")

    def microbatch_generator(self, data_iterable):
        for batch in super().microbatch_generator(data_iterable):
            self.drawn.append(digest_of([batch.input]))
            yield batch

    def train_step(self, data_iterator):
        # What an earlier attempt at this step has drawn does not count.
        self.drawn = []
        super().train_step(data_iterator)
        if self.engine.num_completed_steps == PLAN.get("diverges"):
            next(self.engine.model_parts[0].parameters()).detach().fill_(torch.nan)

    def should_continue_training(self):
        engine = self.engine
        step = engine.num_completed_steps
        if not self.has_begun:
            self.has_begun = True
            self.write(began=step)
            return super().should_continue_training()
        (rate,) = engine.optim.lr_schedulers.get_metrics().values()
        saved_average = engine.checkpointer.states.get("ema") if PLAN.get("ema") else None
        self.write(
            step=step,
            batches=self.drawn,
            lr=rate,
            loss=engine.loss.item(),
            digest=digest_of(engine.model_parts[0].parameters()),
            average=saved_average and digest_of(saved_average.state_dict().values()),
        )
        if os.environ["RANK"] == "0":
            faults = FaultPlan(Path(self.config.dump_folder), PLAN)
            faults.after_step(step, is_main=getattr(self, "is_first", True))
        return super().should_continue_training()


def tiny():
    config = small_llama()
    config.training.steps = PLAN["steps"]
    config.training.num_tokens_per_train_step = PLAN.get("tokens", -1)
    config.checkpointer.interval = 10
    config.create_seed_checkpoint = PLAN.get("is_seed", False)
    config.optim.ema = EMA.Config(decays=[0.9]) if PLAN.get("ema") else None
    if not PLAN.get("saves", True):
        config.checkpointer = None
    if PLAN.get("logs") and IS_0_4:
        config.metrics.enable_tensorboard = True
    elif PLAN.get("logs"):
        config.metrics.loggers = [metrics.TensorBoardLogger.Config()]
    if balancer := PLAN.get("balancer"):
        from torchtitan.components.data import balancing

        config.dataloader.balancer = getattr(balancing, balancer).Config()
    return Watched.Config(**{it.name: getattr(config, it.name) for it in fields(config)})


def in_two_groups():
    """Neither trains without the other, so nothing depends on how fast a worker starts."""
    from everstep.integrations.torchtitan import over_groups

    config = over_groups(tiny())
    config.min_replicas = 2
    config.semi_sync_method = PLAN.get("semi_sync_method")
    return config
