"""The recipes: ordinary GPU scripts of this folder, each with its variables and its fault."""

from typing import NamedTuple

KILL = "FAULT=kill:37"


class Recipe(NamedTuple):
    what: str
    script: str
    variables: str = KILL
    ranks: int = 1
    # These are further options of `everstep run`.
    options: str = ""
    package: str = ""
    # This is "cpu", "emulated" or "real": the least that the script can run on.
    runs_on: str = "cpu"


# The slowest come first, so that all end at about the same time.
RECIPES = {
    "hang": Recipe(
        "a kernel that does not end",
        "basic",
        "FAULT=hang:37",
        options="--restart-on-hang --hang-timeout=30",
        runs_on="real",
    ),
    "compiled": Recipe("torch.compile", "compiled", runs_on="real"),
    "cuda_graphs": Recipe(
        "torch.compile with CUDA graphs", "compiled", f"{KILL} MODE=reduce-overhead", runs_on="real"
    ),
    "compiled_optimizer": Recipe(
        "a compiled optimizer", "compiled", f"{KILL} COMPILE_OPTIMIZER=1", runs_on="real"
    ),
    "trainer": Recipe("Hugging Face's Trainer", "huggingface_trainer", package="transformers"),
    "trainer_lora": Recipe(
        "the Trainer with LoRA, and a stop",
        "huggingface_trainer",
        "FAULT=term:37 LORA=1",
        package="peft",
    ),
    "trainer_fp16": Recipe(
        "the Trainer in float16",
        "huggingface_trainer",
        f"{KILL} FP16=1",
        package="transformers",
        runs_on="real",
    ),
    "lightning_fp16": Recipe("Lightning in float16", "lightning_trainer", package="lightning"),
    "settings": Recipe(
        "expandable segments", "allocator_options", "FAULT=kill:217", runs_on="real"
    ),
    "bad_label": Recipe("a label out of range", "basic", "BAD=label"),
    "bad_nan": Recipe("a batch that gives NaN", "basic", "BAD=nan"),
    "time_limit": Recipe("a stop, and the next job", "basic", "FAULT=term:37", ranks=2),
    "device_assert": Recipe("a device-side assert", "basic", "FAULT=assert:37", ranks=2),
    "out_of_memory": Recipe("a full GPU", "basic", "FAULT=oom:37", runs_on="emulated"),
    "tight": Recipe("a state of 2 GiB", "tight", "FAULT=kill:67 PACE_S=0.15", runs_on="real"),
    "amp": Recipe("autocast, accumulation and an EMA", "amp", runs_on="real"),
    "amp_two_ranks": Recipe("the same on two ranks", "amp", ranks=2, runs_on="real"),
    "scaler": Recipe("a GradScaler", "scaler", "FAULT=kill:57", runs_on="real"),
    "scaler_fused": Recipe(
        "a GradScaler with fused Adam", "scaler", "FAULT=kill:57 FUSED=1", runs_on="real"
    ),
    "graphed": Recipe("a step that is one CUDA graph", "graphed", runs_on="real"),
    "late_capture": Recipe("a capture in each step", "late_capture", runs_on="real"),
    "prefetch": Recipe("a prefetcher on a side stream", "prefetch", runs_on="emulated"),
    "fsdp2": Recipe("FSDP2", "sharded", ranks=2),
    "fsdp2_offload": Recipe(
        "FSDP2 with offloading", "sharded", f"{KILL} OFFLOAD=1", ranks=2, runs_on="emulated"
    ),
    "zero": Recipe("ZeroRedundancyOptimizer", "sharded", f"{KILL} ZERO=1", ranks=2),
    "lstm": Recipe("an LSTM with dropout", "recurrent", f"{KILL} RESEED=1", runs_on="real"),
}
