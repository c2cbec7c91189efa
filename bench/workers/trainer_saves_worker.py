"""One rank of trainer_saves.py: `trainer_saves_worker.py STRATEGY LAYERS`."""

import functools
import gc
import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from tests.integrations.memory.attempt import zero_config
from tests.integrations.memory.cpu_sharding import allow_sharding_on_cpus

from everstep.integrations.huggingface import checkpoint_in_memory
from everstep.memory.saving.saver import Saver

# The first saves measure the state, and allocate the memory of two checkpoints.
IN_MEMORY = range(5, 12)
ON_DISK = range(12, 17)


class Stopwatch(transformers.TrainerCallback):
    def __init__(self):
        self.pauses = {"memory": [], "own": []}
        self._ended_at = 0.0

    @functools.cached_property
    def _saver(self):
        return next(it for it in gc.get_objects() if type(it) is Saver)

    def on_step_end(self, _, state, control, **__):
        # A real step outlasts the replication of the previous checkpoint, so each step is saved.
        saver = self._saver
        while not saver.schedule.is_idle:
            time.sleep(0.01)
        assert saver.is_running
        assert saver.is_due(state.global_step)
        dist.barrier()
        control.should_save = state.global_step in ON_DISK
        self._ended_at = time.perf_counter()

    def on_save(self, *_, **__):
        self.pauses["own"].append(time.perf_counter() - self._ended_at)

    def on_step_begin(self, _, state, *__, **___):
        if state.global_step in IN_MEMORY:
            self.pauses["memory"].append(time.perf_counter() - self._ended_at)


def main(strategy, layers):
    options = {"use_cpu": True, "optim": "adamw_torch", "report_to": [], "disable_tqdm": True}
    if strategy == "zero3":
        allow_sharding_on_cpus()
        config = zero_config(3) | {"bf16": {"enabled": True}}
        # Hugging Face's sample configuration has this. Without it, the Trainer saves twice.
        config["zero_optimization"]["stage3_gather_16bit_weights_on_model_save"] = True
        config["zero_optimization"]["reduce_bucket_size"] = 5_000_000
        options |= {"deepspeed": config, "bf16": True, "use_cpu": False}
    elif strategy == "fsdp2":
        allow_sharding_on_cpus()
        options |= {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2}}
    args = transformers.TrainingArguments(
        "out", max_steps=ON_DISK[-1], per_device_train_batch_size=2, save_strategy="no", **options
    )
    config = transformers.GPT2Config(
        vocab_size=512, n_embd=384, n_layer=int(layers), use_cache=False
    )
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(512, (100, 2))]
    stopwatch = Stopwatch()
    model = transformers.GPT2LMHeadModel(config)
    trainer = transformers.Trainer(model, args, train_dataset=rows, callbacks=[stopwatch])
    checkpoint_in_memory(trainer, every_steps=1)
    trainer.train()
    Path(f"pauses-{dist.get_rank()}").write_text(json.dumps(stopwatch.pauses))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
