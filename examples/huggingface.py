"""Hugging Face's Trainer through failures: a pretrained GPT-2 learns from text files. Kill any worker while it trains.

everstep run --replica-groups auto --nproc-per-node 2 examples/huggingface.py tuned docs/*.md
"""

import sys

from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

from everstep.integrations.huggingface import prepare

folder, *files = sys.argv[1:]
name = "distilbert/distilgpt2"
tokenizer = AutoTokenizer.from_pretrained(name, pad_token="<|endoftext|>")
lines = load_dataset("text", data_files=files, split="train").filter(
    lambda line: len(line["text"]) > 60
)
dataset = lines.map(
    lambda line: tokenizer(line["text"], truncation=True, max_length=64), remove_columns="text"
)
args = TrainingArguments(
    folder,
    num_train_epochs=1,
    per_device_train_batch_size=4,
    logging_steps=5,
    save_steps=100,
    save_total_limit=2,
)
trainer = Trainer(
    AutoModelForCausalLM.from_pretrained(name),
    args,
    train_dataset=dataset,
    data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
)
prepare(trainer)  # the line that Everstep needs
trainer.train(resume_from_checkpoint=True)
trainer.save_model(f"{folder}/final")
