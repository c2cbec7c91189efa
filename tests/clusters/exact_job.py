"""The FSDP2 example without resume code, as the clusters run it on two nodes."""

import re
import subprocess
import sys
from pathlib import Path

import torch

RUN_SLOWLY = Path(__file__).with_name("run_slowly.py")
EXAMPLE = Path(__file__).parents[2] / "examples/restart/fsdp_in_memory.py"
# When it runs slowly, this lasts longer than any test.
EPOCHS = "--epochs=30"
STEPS = 960
DEADLINE_S = 240.0


def steps_in(log):
    return [int(step) for step in re.findall(r"STEP (\d+)\n", log)]


def train_undisturbed(folder):
    everstep = [sys.executable, "-m", "everstep.cli", "run", "--no-standby", "--nproc-per-node=2"]
    subprocess.run([*everstep, EXAMPLE, EPOCHS], cwd=folder, check=True, timeout=DEADLINE_S)


def assert_same_weights(*folders):
    weights = [torch.load(folder / "output/model.pt") for folder in folders]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
