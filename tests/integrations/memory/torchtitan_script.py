"""torchtitan's own `main()`, in release 0.3 to 0.5, with the model and the data of the examples."""

# torchtitan picks its device when it is imported, so its imports follow the emulation.
# ruff: noqa: E402

import dataclasses
import sys
from pathlib import Path

import torch

from tests.integrations.torchtitan_on_cpus import pretend_that_the_cpu_is_a_gpu

sys.argv[1:] = ["--module", __name__, "--config", "recipe"]
pretend_that_the_cpu_is_a_gpu()
# This function is newer than torch 2.13.
torch.distributed.set_timeout = lambda *_: None

from torchtitan.train import main
from torchtitan.trainer import Trainer

from everstep.integrations.torchtitan import checkpoint_in_memory
from tests.integrations.memory.attempt import digest_of

HAS_ENGINE = hasattr(Trainer, "engine_cls")
if HAS_ENGINE:
    from torchtitan.components.optim.ema import EMA

    from tests.integrations.torchtitan_engine_model import small_llama
else:
    from examples import torchtitan_bytes
    from torchtitan.models.common.attention import ScaledDotProductAttention


class Failing(Trainer):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    attempt = None
    count = 0

    def train_step(self, batches):
        super().train_step(batches)
        self.count += self.attempt.get("increment", 0)
        self.attempt.within_step(getattr(self, "engine", self).state_dict()["step"] - 1)

    def post_dataloading_process(self, inputs, *args, **kwargs):
        """Raise for the tokens that the plan's `bad_step` has got at its first execution."""
        bad = Path("bad-tokens")
        tokens = str(inputs["input"].tolist())
        if self.step == self.attempt.get("bad_step") and not bad.exists():
            bad.write_text(tokens)
        if bad.exists() and bad.read_text() == tokens:
            raise ValueError("bad tokens")
        return super().post_dataloading_process(inputs, *args, **kwargs)

    def train(self):
        if self.attempt.get("own_loop"):
            self.train_step = lambda batches: Trainer.train_step(self, batches)
        super().train()
        holder = getattr(self, "engine", self)
        more = {}
        if HAS_ENGINE:
            more["ema"] = digest_of(torch.nn.ParameterList(holder.optim.ema.state_dict().values()))
        self.attempt.finish(holder.model_parts[0], state=holder.state_dict(), **more)


def config_of_0_3(saves):
    config = torchtitan_bytes.llama()
    layers = config.model_spec.model.layers
    del layers[1:]
    layers[0].attention.inner_attention = ScaledDotProductAttention.Config()
    config.activation_checkpoint = None
    config.debug.seed = 1
    config.parallelism.spmd_backend = "partial_dtensor"
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.training.local_batch_size = 2
    config.training.global_batch_size = 8
    config.training.seq_len = 16
    config.checkpoint.enable = saves
    config.checkpoint.interval = 5
    config.checkpoint.folder = "../out"
    return config


def config_with_engine(saves):
    config = small_llama()
    if balancer := Failing.attempt.get("balancer"):
        from torchtitan.components.data import balancing

        config.dataloader.balancer = getattr(balancing, balancer).Config(window_size=3)
    config.optim.ema = EMA.Config(decays=[0.9])
    config.checkpointer.interval = 5
    config.checkpointer.folder = "../out"
    if not saves:
        config.checkpointer = None
    return config


def recipe():
    attempt = Failing.attempt
    config = (config_with_engine if HAS_ENGINE else config_of_0_3)(attempt.get("saves", True))
    config.training.steps = attempt.get("steps", 12)
    if step := attempt.get("load_step"):
        (config.checkpointer if HAS_ENGINE else config.checkpoint).load_step = step
    config = Failing.Config(
        **{it.name: getattr(config, it.name) for it in dataclasses.fields(config)}
    )
    if not attempt.get("plain"):
        checkpoint_in_memory(config, **attempt.options)
    return config


def train(attempt):
    Failing.attempt = attempt
    main()
