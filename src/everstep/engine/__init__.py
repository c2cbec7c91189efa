"""The engine that makes a step. Scripts name nothing in here: they use train/, which calls it.

Begin with engine.py, where a step begins and is decided. stepper.py carries the step through the
protocol's moves and through failures, and presence.py connects this process to the job.
"""

import torch

from everstep.settings.torch_version import check_torch

check_torch(torch)  # before the first name that an unfit torch lacks
