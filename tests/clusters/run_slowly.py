"""`run_slowly.py SCRIPT ARGUMENTS` runs an unchanged script slowly, until there is a file `hurry`.

Rank 0 prints each step.
"""

import os
import runpy
import sys
import time

from torch.optim.optimizer import register_optimizer_step_post_hook

STEP_S = 0.5


def after_step(optimizer, *_):
    if os.environ["RANK"] == "0":
        step = int(next(iter(optimizer.state.values()))["step"])
        sys.stdout.write(f"STEP {step}\n")
    if not os.path.exists("hurry"):
        time.sleep(STEP_S)


register_optimizer_step_post_hook(after_step)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
