"""A Trainer with a tiny GPT-2 and its data, for tests that run in one process."""

import importlib
from pathlib import Path
from typing import Any

import torch


def tokens(size: int) -> list[dict[str, torch.Tensor]]:
    """Sentences of different lengths: the labels of what pads them do not count."""
    ids = torch.randint(32, (size, 12), generator=torch.Generator().manual_seed(0))
    return [
        {"input_ids": it, "labels": it.where(torch.arange(12) < 4 + n % 8, -100)}
        for n, it in enumerate(ids)
    ]


def make_trainer(folder: Path, adapts: bool = False, **settings: Any) -> Any:
    hugging_face = importlib.import_module("transformers")
    torch.manual_seed(0)
    sizes = hugging_face.GPT2Config(
        vocab_size=32,
        n_positions=12,
        n_embd=16,
        n_layer=1,
        n_head=2,
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
    )
    has_order_setting = hasattr(hugging_face.TrainingArguments, "train_sampling_strategy")
    if has_order_setting:
        settings.setdefault("train_sampling_strategy", "sequential")
    args = hugging_face.TrainingArguments(
        output_dir=str(folder),
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
        per_device_train_batch_size=4,
        learning_rate=0.01,
        # The gradient of the attention keys' bias is only rounding noise. With its default epsilon,
        # Adam would turn that noise into differences between two runs.
        adam_epsilon=1e-5,
        **{"logging_steps": 1, "save_strategy": "no"} | settings,
    )
    model = hugging_face.GPT2LMHeadModel(sizes)
    if adapts:
        peft = importlib.import_module("peft")
        model = peft.get_peft_model(
            model, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True)
        )
    trainer = hugging_face.Trainer(
        model=model, args=args, train_dataset=tokens(52), eval_dataset=tokens(8)
    )
    if not has_order_setting:
        trainer._get_train_sampler = torch.utils.data.SequentialSampler
    return trainer
