"""Kills replica groups of the rival's job, as recovery.py kills ours, with its timeouts tuned for speed.

The join timeout decides its median: after it, survivors are a quorum even before the dead one's heartbeat expires.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from workers.figures import spread
from workers.groups import Groups
from workers.job import Job

from rivals.rival import python, start_lighthouse

WORKER = Path(__file__).parent / "rival_worker.py"
HEARTBEAT_TIMEOUT_S = 1.0  # its default is 5 s
JOIN_TIMEOUT_S = 0.1  # its default is 60 s
# its default is 60 s: blocked survivors of a kill among 5 groups wait for it
COLLECTIVE_TIMEOUT_S = 5.0


@contextlib.contextmanager
def rival_training(size: int, seed: int) -> Iterator[Groups]:
    timeouts = {
        "heartbeat_timeout_ms": int(HEARTBEAT_TIMEOUT_S * 1e3),
        "join_timeout_ms": int(JOIN_TIMEOUT_S * 1e3),
    }
    with Job() as job:
        address = start_lighthouse(job, min_replicas=1, **timeouts)

        def command_of(number: int) -> list[str]:
            return [str(python()), str(WORKER), address, str(number), str(COLLECTIVE_TIMEOUT_S)]

        groups = Groups(job, size, seed, command_of, address)
        groups.start_all()
        yield groups


def measure_rival(size: int, kills: int, seed: int) -> dict[str, Any]:
    next_commit: list[float] = []
    uncommitted = 0
    with rival_training(size, seed) as groups:
        for _ in range(kills):
            groups.until_whole()
            groups.clear()
            groups.lost = 0
            groups.job.pause(groups.rng.uniform(0.0, 0.15))
            victim = groups.take_victim()
            fault_at = time.monotonic()
            victim.process.kill()
            groups.until_survivors_continue()
            next_commit.append(groups.commits_after(fault_at)["next_commit"])
            uncommitted += groups.lost
            groups.bring_back(victim)
    note = (
        f"lost {uncommitted}; tuned: heartbeat timeout {HEARTBEAT_TIMEOUT_S:g} s (default 5), "
        f"join timeout {JOIN_TIMEOUT_S:g} s (60), Gloo timeout {COLLECTIVE_TIMEOUT_S:g} s (60)"
    )
    return {
        "groups": size,
        "kills": kills,
        "next_commit": spread(next_commit),
        "lost": uncommitted,
        "note": note,
    }
