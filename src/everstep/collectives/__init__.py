"""Process groups that are rebuilt for each quorum and can be aborted at any moment."""

import torch

from everstep.settings.torch_version import check_torch

# Check torch's version first, before a module imports a name that an unsupported torch lacks.
check_torch(torch)
