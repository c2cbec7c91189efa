"""Hugging Face's Trainer with a small Llama in bfloat16.

LORA=1 adds peft and gradient checkpointing, and FP16=1 trains in float16 with a scaler.
"""

import os

import kit
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments


class Faults(TrainerCallback):
    def on_step_end(self, _args, state, _control, **_):
        kit.after_step(state.global_step)


kit.setup(with_group=False)
rows = torch.randint(512, (512, 32))
model = LlamaForCausalLM(
    LlamaConfig(
        vocab_size=512,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=2,
        attention_dropout=0.1,
    )
)
has_lora, has_fp16 = bool(os.environ.get("LORA")), bool(os.environ.get("FP16"))
if has_lora:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(lora_dropout=0.1, task_type="CAUSAL_LM"))
on_gpu = kit.DEVICE == "cuda"
args = TrainingArguments(
    "output",
    max_steps=60,
    learning_rate=1e-3,
    gradient_accumulation_steps=2,
    save_steps=25,
    disable_tqdm=True,
    use_cpu=not on_gpu,
    bf16=on_gpu and not has_fp16,
    fp16=on_gpu and has_fp16,
    gradient_checkpointing=has_lora,
    ddp_find_unused_parameters=False,
    report_to=[],
)
trainer = Trainer(
    model=model,
    args=args,
    train_dataset=[{"input_ids": it, "labels": it} for it in rows],
    callbacks=[Faults()],
)
if not kit.IS_PLAIN:
    from everstep.integrations.huggingface import checkpoint_in_memory

    checkpoint_in_memory(trainer, directory="resume", every_steps=10)
trainer.train()
kit.finish(model)
