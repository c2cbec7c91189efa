"""An ordinary script for bench/launcher/restart_phases.py: a Llama from transformers under FSDP2.

It reports the end of each phase of its start, and each step. Its first argument is the number of loader workers.
"""

# ruff: noqa: E402 - the imports are one of the phases
import os
import sys
import time

from job import report


def mark(phase: str) -> None:
    report(phase, pid=os.getpid())


if __name__ == "__main__":
    mark("launch")
os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"

import datasets  # noqa: F401
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset
from transformers import LlamaConfig, LlamaForCausalLM

from everstep import MemoryCheckpointer

SAVED_STEPS = 2
VOCABULARY = 16000


def main() -> None:
    mark("imports")
    dist.init_process_group("gloo")
    mark("group")

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=512,
        intermediate_size=1408,
        num_hidden_layers=8,
        num_attention_heads=8,
        use_cache=False,
    )
    model = LlamaForCausalLM(config)
    for layer in model.model.layers:
        if "--compile" in sys.argv:
            layer.mlp.compile()
        fully_shard(layer)
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    mark("model")

    start = 0
    memory = MemoryCheckpointer({"model": model, "optimizer": optimizer}, every_steps=4)
    if not memory.restore() and os.path.exists("disk/.metadata"):
        weights, moments = get_state_dict(model, optimizer)
        dcp.load({"model": weights, "optimizer": moments}, checkpoint_id="disk")
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        start = SAVED_STEPS

    texts = TensorDataset(torch.randint(VOCABULARY, (10_000, 32)))
    batches = memory.iter(DataLoader(texts, num_workers=int(sys.argv[1])), repeat=True)
    for step in memory.steps(start, 10**6):
        (tokens,) = next(batches)
        mark("load")
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED_STEPS:
            weights, moments = get_state_dict(model, optimizer)
            dcp.save({"model": weights, "optimizer": moments}, checkpoint_id="disk")
        mark("step")
        # A job on GPUs leaves the CPUs idle.
        time.sleep(1.5)


if __name__ == "__main__":
    main()
