"""The rank monitor detects hung workers. Each worker writes heartbeats, which its agent reads.

Begin with beats.py for the worker's side, and with reader.py for the agent's.

Heartbeats go into the *page*, a block of memory that a worker shares with its agent (page.py).
core/hangs/ explains intervals and their limits.

    in the worker    beats.py, sections.py, track.py, client.py, agent_pipe.py, error_file.py,
                     step_hook.py, flight_recorder.py, sampler.py, sampled_thread.py, sampled_gpu.py,
                     parent_death.py, fork_server.py, fork_server_setup.py, calls.py,
                     script_import.py, file_writes.py, start_seed.py
    between them     page.py, events.py, agent_notes.py, steps_file.py, life_mutex.py
    in the agent     reader.py, watched_rank.py, page_reader.py, processes.py, ending.py,
                     step_probe.py, collective_probe.py, sampler_probe.py, activity.py, tcp_traffic.py

Nothing here imports torch. The names below are loaded when they are first used, because every
worker imports this package before its script begins.
"""

from typing import TYPE_CHECKING

from everstep.lazy_names import lazy_getattr

if TYPE_CHECKING:
    from everstep.monitor.client import RankMonitorClient, RankMonitorClientError
    from everstep.monitor.events import WorkloadAction, WorkloadControlRequest

__all__ = [
    "RankMonitorClient",
    "RankMonitorClientError",
    "WorkloadAction",
    "WorkloadControlRequest",
]

__getattr__ = lazy_getattr(
    __name__,
    {
        "RankMonitorClient": "client",
        "RankMonitorClientError": "client",
        "WorkloadAction": "events",
        "WorkloadControlRequest": "events",
    },
)
