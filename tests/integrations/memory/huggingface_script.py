"""A Trainer with dropout, a random collator and accumulation. An epoch has 9 batches, or 5 steps."""

import copy
import importlib
import os
import re
import tempfile
from pathlib import Path

import datasets
import peft
import tokenizers
import torch
import transformers
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback

from everstep.integrations.huggingface import checkpoint_in_memory
from tests.integrations.memory.attempt import digest_of, zero_config
from tests.integrations.memory.cpu_sharding import allow_sharding_on_cpus

# accelerate would import this in each fork.
importlib.import_module("deepspeed")

WORDS = 32
TIMES = ("runtime", "per_second", "step_time")


class Average(TrainerCallback):
    """Keeps an average of the weights, which it creates when the training begins."""

    def on_train_begin(self, *_, model, **__):
        self.average = copy.deepcopy(model.lm_head).requires_grad_(False)

    def on_step_end(self, *_, model, **__):
        self.average.weight.lerp_(model.lm_head.weight.detach(), 0.1)

    def on_train_end(self, *_, model, **__):
        model.lm_head.load_state_dict(self.average.state_dict())


class SavedAverage(Average):
    def state_dict(self):
        return self.average.state_dict()

    def load_state_dict(self, state):
        self.average.load_state_dict(state)


class Rates(TrainerCallback):
    """Multiplies the learning rate when the training begins."""

    def __init__(self, factor):
        self.factor = factor

    def on_train_begin(self, *_, optimizer, lr_scheduler, **__):
        lr_scheduler.base_lrs = [it * self.factor for it in lr_scheduler.base_lrs]
        for group in optimizer.param_groups:
            group["lr"] *= self.factor


class Shrinking(TrainerCallback):
    def on_epoch_end(self, *_, model, **__):
        model.lm_head.weight.detach().mul_(0.9)


class Counting(Trainer):
    batches = 0

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        loss = super().compute_loss(model, inputs, return_outputs, **kwargs)
        self.batches += 1
        return loss if return_outputs else loss / self.batches

    def _load_optimizer_and_scheduler(self, checkpoint):
        super()._load_optimizer_and_scheduler(checkpoint)


class SavedCounting(Counting):
    def state_dict(self):
        return {"batches": self.batches}

    def load_state_dict(self, state):
        self.batches = state["batches"]


def with_noise(samples):
    batch = transformers.default_data_collator(samples)
    batch["input_ids"] = batch["input_ids"] * (torch.rand(batch["input_ids"].shape) > 0.15)
    return batch


def make_model(get):
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1}
    config = LlamaConfig(
        vocab_size=WORDS, num_attention_heads=2, attention_dropout=0.1, use_cache=False, **sizes
    )
    model = LlamaForCausalLM(config)
    if get("compiled"):
        model.model.norm = torch.compile(model.model.norm, backend="eager")
    if get("qlora"):
        model.save_pretrained("base")
        in_4_bits = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
        )
        model = LlamaForCausalLM.from_pretrained("base", quantization_config=in_4_bits)
        # On CPUs with AVX512-BF16, an evaluation would change the frozen weights. On GPUs it does not.
        for layer in model.modules():
            if hasattr(layer, "support_avx512bf16_for_cpu"):
                layer.support_avx512bf16_for_cpu = False
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
    return model


def make_options(get):
    options = {
        "num_train_epochs": 3,
        "per_device_train_batch_size": 2,
        "learning_rate": get("lr", 0.003),
    }
    options |= {"gradient_accumulation_steps": 2, "optim": "adamw_torch", "output_dir": "out"}
    options |= {"save_steps": 6, "logging_steps": 3, "report_to": [], "disable_tqdm": True}
    options |= {"use_cpu": True, "bf16": False, "dataloader_pin_memory": False}
    if get("zero"):
        allow_sharding_on_cpus()
        config = zero_config(get("zero")) | {
            "gradient_accumulation_steps": 2,
            "bf16": {"enabled": True},
        }
        options |= {"deepspeed": config, "bf16": True, "use_cpu": False}
    if get("fsdp"):
        allow_sharding_on_cpus()
        os.environ["FSDP_VERSION"] = str(get("fsdp"))
        config = {"version": get("fsdp"), "sync_module_states": False}
        options |= {"fsdp": "full_shard auto_wrap", "fsdp_config": config}
    return options | get("args", {})


def make_trainer(get, rows):
    args = transformers.TrainingArguments(
        **{"eval_strategy": "steps", "eval_steps": 2} | make_options(get)
    )
    data = datasets.Dataset.from_dict({"input_ids": rows, "labels": rows})
    stream = data.to_iterable_dataset(2).shuffle(seed=0, buffer_size=4)
    kind = {"saved": SavedCounting, "forgotten": Counting}.get(get("own_state"), Trainer)
    collator = with_noise
    if get("seeded_collator"):
        collator = transformers.DataCollatorForLanguageModeling(
            make_tokenizer(), mlm_probability=0.6, seed=3
        )
    trainer = kind(make_model(get), args, collator, stream if get("stream") else data, data.take(4))
    if get("own_state"):
        trainer.add_callback(SavedAverage if kind is SavedCounting else Average)
    if args.load_best_model_at_end:
        trainer.add_callback(transformers.EarlyStoppingCallback(5, 5.0))
    if get("scaler"):
        # accelerate makes one only for GPUs. With this scale, some steps overflow.
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 2.0**19, growth_interval=3)
        trainer.model.lm_head.register_forward_hook(lambda _, __, logits: logits.half().float())
    assert trainer.is_deepspeed_enabled == bool(get("zero"))
    assert trainer.is_fsdp_enabled == bool(get("fsdp"))
    return trainer


def make_tokenizer():
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({f"w{it:02}": it for it in range(WORDS)}, "w00")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="w00", mask_token="w01", eos_token="w02"
    )


def make_trl_trainer(get, rows):
    trl = importlib.import_module("trl")
    texts = ["".join(f"w{it:02} " for it in row) for row in rows]
    method = get("trl")
    columns = {
        "SFT": {"text": texts},
        "DPO": {"prompt": texts, "chosen": texts, "rejected": texts[::-1]},
        "GRPO": {"prompt": texts},
    }
    data = datasets.Dataset.from_dict(columns[method])
    model = make_model(get)
    more = {
        "DPO": {"ref_model": copy.deepcopy(model)},
        "GRPO": {
            "reward_funcs": lambda completion_ids, **_: [sum(it) / 100 for it in completion_ids]
        },
    }
    return getattr(trl, f"{method}Trainer")(
        model,
        args=getattr(trl, f"{method}Config")(**make_options(get)),
        train_dataset=data,
        eval_dataset=data.take(4),
        processing_class=make_tokenizer(),
        callbacks=[trl.BEMACallback(update_freq=2)] if get("bema") else [],
        **more.get(method, {}),
    )


def train(attempt):
    get = attempt.get
    transformers.set_seed(0)
    folder = Path.cwd()
    rows = torch.randint(3, WORDS, (18 * int(os.environ["WORLD_SIZE"]), 8)).tolist()
    trainer = (make_trl_trainer if get("trl") else make_trainer)(get, rows)

    class Failures(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            attempt.within_step(state.global_step)

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= attempt.is_over_budget(state.global_step)

    if get("rate_factor"):
        trainer.add_callback(Rates(get("rate_factor")))
    if get("shrinks"):
        trainer.add_callback(Shrinking)
    trainer.add_callback(Failures)
    if not get("plain"):
        checkpoint_in_memory(trainer, attempt.own_objects(), **attempt.options)
    # After a restart, the script names a checkpoint that could not be read.
    resume = "torn" if any(Path().glob("failed-*")) else get("resume")
    if get("changes_folder"):
        # Hydra does this, with a folder that it names after the time.
        os.chdir(tempfile.mkdtemp(prefix="run-", dir=folder))
    trainer.train(resume_from_checkpoint=resume)
    os.chdir(folder)
    # Under ZeRO-3, the FLOs count the parameters that happen to be gathered.
    varying = (*TIMES, "total_flos") if get("zero") == 3 else TIMES
    log = [
        {key: str(it) for key, it in entry.items() if not key.endswith(varying)}
        for entry in trainer.state.log_history
    ]
    scaler = trainer.accelerator.scaler
    best = trainer.state.best_model_checkpoint
    attempt.finish(
        trainer.model,
        log=log,
        bema=get("bema") and digest_of(LlamaForCausalLM.from_pretrained("out/bema")),
        best=best and re.sub(r".*/run-\w+/", "", best),
        scaler=scaler and scaler.state_dict(),
        state={key: str(it) for key, it in vars(trainer.state).items() if key.endswith("_steps")},
    )
