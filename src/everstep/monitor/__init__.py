"""The rank monitor detects hung workers. Each worker writes heartbeats, which its agent reads.

Begin with beats.py for the worker's side, and with reader.py for the agent's.

Heartbeats go into the *page*, a block of memory that a worker shares with its agent (page.py).
core/hangs/ explains intervals and their limits.

    in the worker    beats.py, sections.py, track.py, client.py, agent_pipe.py, error_file.py,
                     step_hook.py, flight_recorder.py, sampler.py, sampled_thread.py, sampled_gpu.py
    between them     page.py, events.py, agent_notes.py, steps_file.py, life_mutex.py
    in the agent     reader.py, watched_rank.py, page_reader.py, processes.py, ending.py,
                     step_probe.py, collective_probe.py, sampler_probe.py, activity.py, tcp_traffic.py

Nothing here imports torch. The names below are loaded when they are first used, because every
worker imports this package before its script begins.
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
_MODULE_OF = {
    "RankMonitorClient": "everstep.monitor.client",
    "RankMonitorClientError": "everstep.monitor.client",
    "WorkloadAction": "everstep.monitor.events",
    "WorkloadControlRequest": "everstep.monitor.events",
}


def __getattr__(name: str) -> object:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'everstep.monitor' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULE_OF[name]), name)
