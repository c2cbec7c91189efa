"""Reads the timeout of the script's default process group.

Under a trainer, Everstep allows that much time for work outside of training steps.

torch has no public getter, so this uses `_device_types`, `_get_backend` and `options._timeout`.
"""

from typing import Any

import torch.distributed as dist


def default_group_timeout_s() -> float:
    """Return the timeout, or 0 if there is no default group or its backends have none."""
    if not dist.is_initialized():
        return 0.0
    group: Any = dist.group.WORLD
    backends = map(group._get_backend, group._device_types)
    timeouts = [getattr(getattr(it, "options", None), "_timeout", None) for it in backends]
    return max((float(it.total_seconds()) for it in timeouts if it is not None), default=0.0)
