"""A small Llama under Hugging Face's Trainer: `job.py FOLDER SETTINGS`.

Under torchrun it is the plain Trainer. Each rank writes its events to GROUP-RANK.jsonl.
"""

import json
import os
import signal
import sys
from pathlib import Path

import datasets
import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

import everstep as es
from everstep.integrations.huggingface import prepare
from tests.support.waiting import wait_until

folder, settings = Path(sys.argv[1]), json.loads(sys.argv[2])
place = f"{os.environ.get('REPLICA_GROUP_ID', 'plain')}-{os.environ['RANK']}"
samples, shards = settings.pop("samples", 48), settings.pop("shards", 0)
min_replicas, resume = settings.pop("min_replicas", 2), settings.pop("resume", True)
victim, dies_at = settings.pop("victim", ""), settings.pop("dies_at", 0)
options, dropout = settings.pop("options", {}), settings.pop("dropout", 0.0)
has_length = settings.pop("has_length", False)
buffer_size = settings.pop("buffer_size", 0)
# A group shares the state of its stream after so many steps.
es.ShardedLoader.STATE_EVERY = settings.pop("state_every", es.ShardedLoader.STATE_EVERY)
stops_at = settings.pop("stops_at", 0)
# With this, the training ends once the victim has made so many steps after its rejoin.
steps_after_rejoin = settings.pop("steps_after_rejoin", 0)
if victim == "all":
    victim = place
dies_of = settings.pop("dies_of", signal.SIGKILL)
death = folder / f"died-{victim}"
has_rejoined = death.exists()
# This has the steps after which a callback of this rank sets each flag of the TrainerControl.
asks = settings.pop("asks", {}).get(place, {})
prepares = settings.pop("prepares", False)
output = folder / ("out" if settings.pop("has_same_output", True) else f"out-{os.getpid()}")
drawn = []


def write(**what):
    with (folder / f"{place}.jsonl").open("a") as file:
        file.write(json.dumps(what) + "\n")


def dataset(size):
    """Sentences of different lengths. The first token of each is its number."""
    ids = torch.randint(64, (size, 8), generator=torch.Generator().manual_seed(size))
    ids[:, 0] = torch.arange(size)
    labels = ids.where(torch.arange(8) < 3 + ids[:, :1] % 5, -100)
    rows = datasets.Dataset.from_dict({"input_ids": ids.tolist(), "labels": labels.tolist()})
    if buffer_size:
        return rows.to_iterable_dataset(shards).shuffle(seed=0, buffer_size=buffer_size)
    return rows.to_iterable_dataset(shards) if shards else rows


class StreamWithLength(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(dataset(samples))

    def __len__(self):
        return samples


class Watched(Trainer):
    # trl's trainers count their `num_tokens` like this.
    _total_train_tokens = 0

    def training_step(self, model, inputs, *args):
        if not getattr(self.callback_handler.train_dataloader, "is_idle", False):
            drawn.extend(inputs["input_ids"][:, 0].tolist())
        tokens = torch.tensor(inputs["input_ids"].numel(), device=self.args.device)
        self._total_train_tokens += self.accelerator.gather(tokens).sum().item()
        return super().training_step(model, inputs, *args)

    def _load_from_checkpoint(self, checkpoint, *args):
        write(loaded=Path(checkpoint).name)
        super()._load_from_checkpoint(checkpoint, *args)


class Watch(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        self.step = state.global_step
        write(began=self.step)
        if steps_after_rejoin and has_rejoined and place == victim:
            (folder / f"end-{self.step + steps_after_rejoin}").touch()

    def on_step_end(self, args, state, control, **_):
        if state.global_step > self.step:
            write(step=state.global_step, samples=drawn)
        self.step = state.global_step
        drawn.clear()
        control.should_training_stop |= (folder / f"end-{self.step}").exists()
        if self.step == dies_at and place == victim and not has_rejoined:
            death.touch()
            os.kill(os.getpid(), dies_of)
        for flag, steps in asks.items():
            if self.step in steps:
                setattr(control, flag, True)
        if self.step == stops_at and place == "0-0":
            os.kill(os.getppid(), signal.SIGTERM)

    def on_save(self, args, state, control, **_):
        if args.should_save:
            write(saved=state.global_step)

    def on_evaluate(self, args, state, control, metrics, **_):
        write(loss=metrics["eval_loss"])


defaults = {
    "use_cpu": not torch.cuda.is_available(),
    "disable_tqdm": True,
    "report_to": "none",
    "per_device_train_batch_size": 2,
    "learning_rate": 0.01,
    # With its default epsilon, Adam would hide a wrong scale of the gradients, and enlarge noise.
    "adam_epsilon": 1e-2,
    "train_sampling_strategy": "sequential",
}
if settings.get("fsdp_config", {}).get("state_dict_type") == "SHARDED_STATE_DICT":
    # The ranks gather their plans for such a checkpoint, and the emulated NCCL has no gather.
    torch.distributed.init_process_group("cpu:gloo,cuda:nccl")
args = TrainingArguments(str(output), **defaults | settings)
if prepares:
    (folder / f"arrived-{place}").touch()
    wait_until(lambda: len([*folder.glob("arrived-*")]) == 2, 300.0)
    with args.main_process_first():
        if not (folder / "cache").exists():
            write(prepared=True)
            # This is work that takes a while.
            for _ in range(10):
                dataset(5000)
            (folder / "cache").touch()
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
sizes["attention_dropout"] = dropout
config = LlamaConfig(vocab_size=64, num_hidden_layers=1, attn_implementation="eager", **sizes)
trainer = Watched(
    LlamaForCausalLM(config),
    args,
    train_dataset=StreamWithLength() if has_length else dataset(samples),
    eval_dataset=dataset(16),
    callbacks=[Watch()],
)
if place.startswith("plain"):
    trainer.train()
else:
    prepare(trainer, min_replicas=min_replicas, **options)
    trainer.train(resume_from_checkpoint=resume)
write(tokens=[trainer.state.num_input_tokens_seen, trainer._total_train_tokens])
write(flos=trainer.state.total_flos, epoch=trainer.state.epoch)
trainer.evaluate()
trainer.save_model(str(folder / f"final-{place}"))
weights = [getattr(it, "_local_tensor", it) for it in trainer.model.state_dict().values()]
write(ended=trainer.state.global_step, held=sum(it.numel() for it in weights))
