"""What a training script uses: the Manager, DistributedDataParallel, Optimizer and the samplers.

Begin with manager.py. The files here define the public classes, and the subpackages hold their
internals. engine/ runs the steps.
"""

import torch

from everstep.settings.torch_version import check_torch

# Refuse an unsupported torch version with a clear message, before an import fails on it.
check_torch(torch)
