"""Sends a worker's calculated time limits and its script's requests to the agent, through a pipe.

Both come from a RankMonitorClient (client.py). Heartbeats do not use the pipe. They go
through shared memory (page.py), which has no room for these messages.

All workers of a node write into one pipe, and reader.py reads it. Each line is one JSON object:

    {"pid": 12, "timeouts": {"step": 30.0}}                  These limits replace the earlier ones.
    {"pid": 12, "timeouts": {"save": 90.0}, "adds": true}    These limits join the earlier ones.
    {"pid": 12, "action": "ExcludeThisNode", "reason": "..."}
    {"pid": 12, "has_note": true}                            A note waits (agent_notes.py).

No line may be longer than PIPE_BUF (4096 bytes), or the kernel could mix it with another worker's.
So a long list of limits is split over several lines, and all but the first have "adds".
"""

import json
import os
import select
from collections.abc import Mapping

from everstep.monitor.beats import attach, warn_once
from everstep.monitor.events import REASON_CHARS_MAX, WorkloadControlRequest

# This many limits fit into PIPE_BUF, even if their names have the maximum length.
LIMITS_PER_LINE = 7


def send_timeouts(timeouts: Mapping[str, float | None]) -> bool:
    """Send all limits that the script has calculated. Return whether they went into the pipe."""
    single_line = _line(timeouts=dict(timeouts))
    if len(single_line) <= select.PIPE_BUF:
        return _write([single_line])
    limits = list(timeouts.items())
    lines = [
        _line(timeouts=dict(limits[start : start + LIMITS_PER_LINE]), adds=start > 0)
        for start in range(0, len(limits), LIMITS_PER_LINE)
    ]
    return _write(lines)


def send_request(request: WorkloadControlRequest) -> bool:
    """Send a request of the script. Return whether it went into the pipe."""
    reason = request.description[:REASON_CHARS_MAX]
    return _write([_line(action=request.action.name, reason=reason)])


def announce_note() -> None:
    """Have the agent read this worker's notes now. It also looks for them every second."""
    _write([_line(has_note=True)])


def _line(**fields: object) -> bytes:
    text = json.dumps({"pid": os.getpid(), **fields}, ensure_ascii=False)
    return f"{text}\n".encode(errors="replace")


def _write(lines: list[bytes]) -> bool:
    """Write the lines without ever blocking. Return whether all of them were written."""
    # This connects to the agent on first use. The path is empty if no agent watches this process.
    pipe_path = attach()
    if not pipe_path:
        return False
    try:
        fd = os.open(pipe_path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(fd, "wb", buffering=0) as pipe:
            for line in lines:
                if len(line) > select.PIPE_BUF or pipe.write(line) != len(line):
                    return False
    except OSError as error:
        text = f"the agent is not responding ({error}); this process is not monitored"
        warn_once(text, topic="no pipe")
        return False
    return True
