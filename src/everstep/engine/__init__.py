"""The engine that runs a training step. Scripts import nothing from here: train/ calls it for them.

Begin with engine.py, which starts and ends one Manager, and decides its steps. script_loop.py
begins them. Each folder says its job in its `__init__.py`. docs/ARCHITECTURE.md has the map, and
what each may import.
"""

import torch

from everstep.settings.torch_version import check_torch

# This runs first, so that an unsupported torch gives a clear error instead of a failed import.
check_torch(torch)
