"""Process groups that are rebuilt for each quorum and can be cut off at any moment."""

import torch

from everstep.settings.torch_version import check_torch

# This comes before any module asks for a name that an unfit torch lacks.
check_torch(torch)
