"""What a training script uses: the Manager, DistributedDataParallel, Optimizer and the samplers.

The work behind these names is done in engine/.
"""

import torch

from everstep.settings.torch_version import check_torch

# Refuse an unfit torch with a clear message, before a module trips over a name that it lacks.
check_torch(torch)
