"""`halting.py FOLDER SCRIPT ARGUMENTS` runs an unchanged script, and halts it where a test asks.

A worker that finds the file `halt-HOST-STEP` before that step renames it to `halted-HOST-STEP`,
writes its process id into it, and hangs.
"""

import os
import runpy
import socket
import sys
import threading
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_pre_hook

folder = Path(sys.argv[1])


def halt_if_asked(optimizer, *_):
    step = 1 + max((int(state["step"]) for state in optimizer.state.values()), default=0)
    asked = folder / f"halt-{socket.gethostname()}-{step}"
    if asked.exists():
        asked.write_text(str(os.getpid()))
        asked.rename(folder / asked.name.replace("halt", "halted"))
        threading.Event().wait()


register_optimizer_step_pre_hook(halt_if_asked)
if sys.argv[2].endswith("zero3.py"):
    import deepspeed

    # On CPUs it would first compile an operation for inference, which takes minutes.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
