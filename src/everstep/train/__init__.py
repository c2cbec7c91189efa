"""What a training script uses: the Manager, DistributedDataParallel, Optimizer and the samplers.

Begin with manager.py. The files here hold those names, and the folders what each needs of its own.
Steps are made in engine/.
"""

import torch

from everstep.settings.torch_version import check_torch

# Refuse an unsupported torch version with a clear message, before an import fails on it.
check_torch(torch)
