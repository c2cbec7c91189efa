"""Rank monitoring: the worker's beats in a page of shared memory, and the agent's reader of it. No torch.

Names are loaded when they are used: every worker imports this package before its script begins.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.monitor.client import RankMonitorClient as RankMonitorClient
    from everstep.monitor.client import RankMonitorClientError as RankMonitorClientError
    from everstep.monitor.events import WorkloadAction as WorkloadAction
    from everstep.monitor.events import WorkloadControlRequest as WorkloadControlRequest

__all__ = [
    "RankMonitorClient",
    "RankMonitorClientError",
    "WorkloadAction",
    "WorkloadControlRequest",
]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'everstep.monitor' has no attribute {name!r}")
    return getattr(
        importlib.import_module(f"everstep.monitor.{'client' if 'Client' in name else 'events'}"),
        name,
    )
