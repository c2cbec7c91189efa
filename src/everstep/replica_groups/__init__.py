"""Replica groups: several copies of a model, of which the others train on when one fails.

Begin with manager.py. The files here define the public classes, and the subpackages hold their
internals. engine/ runs the steps, collectives/ has the process groups that can be aborted and
rebuilt, and recovery/ moves state to a group that joins.
"""

import torch

from everstep.settings.torch_version import check_torch

# Refuse an unsupported torch version with a clear message, before an import fails on it.
check_torch(torch)
