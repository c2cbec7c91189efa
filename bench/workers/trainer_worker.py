"""A check of bench/gpu.py: a trainer runs in two replica groups on this machine's GPU.

    python bench/workers/trainer_worker.py transformers|lightning|torchtitan

Each learns to count, or to write Python, for some steps. The last line is the loss.
"""

import argparse
import importlib.metadata
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
import torch

ROOT = Path(__file__).resolve().parents[2]
STEPS = 60
RUN = [sys.executable, "-m", "everstep.cli", "run", "--replica-groups", "2", "--max-restarts", "0"]
TITAN = ["--module", "everstep.integrations.torchtitan", "--config"]
COUNTING = (torch.arange(4096)[:, None] + torch.arange(16)) % 64


def transformers(device: str) -> float:
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    from everstep.integrations.huggingface import prepare

    sizes = GPT2Config(vocab_size=64, n_positions=16, n_embd=64, n_layer=2, n_head=2)
    with tempfile.TemporaryDirectory() as folder:
        options: dict[str, Any] = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
        args = TrainingArguments(
            folder, max_steps=STEPS, learning_rate=1e-2, use_cpu=device == "cpu", **options
        )
        dataset = [{"input_ids": row, "labels": row} for row in COUNTING]
        trainer = Trainer(GPT2LMHeadModel(sizes), args, train_dataset=dataset)
        prepare(trainer)
        trainer.train()
        return float(trainer.evaluate(dataset[:64])["eval_loss"])


def lightning(device: str) -> float:
    import lightning.pytorch as pl

    from everstep.integrations.lightning import EverstepStrategy

    class Counter(pl.LightningModule):  # type: ignore[misc, name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Embedding(64, 64), torch.nn.Linear(64, 64))

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            self.loss = torch.nn.functional.cross_entropy(
                self.layers(batch).flatten(0, 1), (batch.flatten() + 1) % 64
            )
            return self.loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=1e-2)

    module, strategy = Counter(), EverstepStrategy()
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    trainer = pl.Trainer(
        strategy=strategy,
        accelerator="gpu" if device == "cuda" else "cpu",
        devices=1,
        max_steps=STEPS,
        **quiet,
    )
    trainer.fit(module, torch.utils.data.DataLoader(COUNTING, batch_size=16, shuffle=True))
    return float(module.loss)


def torchtitan() -> None:
    from torchtitan.train import main

    sys.argv = [sys.argv[0], *TITAN, "__main__.short_recipe"]
    if importlib.metadata.version("torchtitan").startswith("0.3"):
        options = ["--training.steps", str(STEPS), "--checkpoint.no-enable"]
        sys.argv[-1:] = ["examples.torchtitan_bytes.llama", *options]
    main()


def short_recipe() -> Any:
    """Return the example's recipe for torchtitan 0.4, which has no options to shorten it."""
    from examples.torchtitan_recipe import llama

    config = llama()
    config.training.steps = STEPS
    config.checkpointer = None
    return config


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trainer", choices=["transformers", "lightning", "torchtitan"])
    devices.add_option(parser)
    options = parser.parse_args()
    if "REPLICA_GROUP_ID" not in os.environ:
        # for the example's configuration
        paths = f"{ROOT}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"
        sys.exit(
            subprocess.run([*RUN, *sys.argv], env=os.environ | {"PYTHONPATH": paths}).returncode
        )
    devices.backend(options.device)
    if options.trainer == "torchtitan":
        torchtitan()
    else:
        loss = (transformers if options.trainer == "transformers" else lightning)(options.device)
        assert loss < 1.0, f"it has not learned: the loss is {loss:.3f}"
        print(f"loss {loss:.3f} after {STEPS} steps")
