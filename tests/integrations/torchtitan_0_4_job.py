"""torchtitan 0.4 on CPUs, with a smaller model than the example's. It takes torchtitan's options.

The variable PLAN has the test's settings, as JSON, since this release has no options for them.
"""

# torchtitan picks its device when it is imported, so its imports follow the emulation.
# ruff: noqa: E402

import hashlib
import json
import os
import sys
import types
from dataclasses import dataclass, fields
from pathlib import Path

import torch
from torch.distributed.fsdp import FSDPModule

PLAN = json.loads(os.environ["PLAN"])
SEQUENCE = 16


def pretend_that_the_cpu_is_a_gpu():
    cpu = types.SimpleNamespace(**{it: getattr(torch.cpu, it) for it in torch.cpu.__all__})
    cpu.get_device_name = lambda _: "CPU"
    cpu.memory_stats = lambda _: {}
    cpu.current_device = lambda: 0
    cpu.get_device_properties = lambda _: types.SimpleNamespace(total_memory=1)
    cpu.reset_peak_memory_stats = cpu.empty_cache = lambda: None
    torch._utils._get_available_device_type = lambda: "cpu"
    torch._utils._get_device_module = lambda _: cpu
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):
        """Gloo lacks the reduction that a factor asks for."""
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum


if __name__ == "__main__":
    pretend_that_the_cpu_is_a_gpu()
    from torchtitan.train import main

    sys.exit(main())

from examples import torchtitan_recipe
from torchtitan.components.optim.ema import EMA
from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.trainer import Trainer

from tests.integrations.troubles import Troubles


class CpuAttention(InnerAttention):
    """torchtitan's own need a GPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q, k, v, **_):
        by_head = [it.transpose(0, 1) for it in (q, k, v)]
        attend = torch.nn.functional.scaled_dot_product_attention
        return attend(*by_head, is_causal=True, enable_gqa=True).transpose(0, 1)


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
            troubles = Troubles(Path(self.config.dump_folder), PLAN)
            troubles.after_step(step, is_main=getattr(self, "is_first", True))
        return super().should_continue_training()


def tiny():
    config = torchtitan_recipe.llama(SEQUENCE)
    del config.model.layers[1:]
    config.model.layers[0].attention.inner_attention = CpuAttention.Config()
    config.model.local_compile_regions = []
    config.activation_remat = None
    config.debug.seed = 1
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.training.steps = PLAN["steps"]
    config.training.num_tokens_per_train_step = PLAN.get("tokens", -1)
    config.checkpointer.interval = 10
    config.create_seed_checkpoint = PLAN.get("is_seed", False)
    config.optim.ema = EMA.Config(decays=[0.9]) if PLAN.get("ema") else None
    if not PLAN.get("saves", True):
        config.checkpointer = None
    return Watched.Config(**{it.name: getattr(config, it.name) for it in fields(config)})


def in_two_groups():
    """Neither trains without the other, so nothing depends on how fast a worker starts."""
    from everstep.integrations.torchtitan import over_groups

    config = over_groups(tiny())
    config.min_replicas = 2
    config.semi_sync_method = PLAN.get("semi_sync_method")
    return config
