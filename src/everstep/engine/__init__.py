"""The engine that runs a training step. Scripts import nothing from here: train/ calls it for them.

Begin with engine.py, where a step begins and is decided. stepper.py runs the step's reductions and
its vote, and handles failures. presence.py connects this process to the job.
"""

import torch

from everstep.settings.torch_version import check_torch

# This runs first, so that an unsupported torch gives a clear error instead of a failed import.
check_torch(torch)
