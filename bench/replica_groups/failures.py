"""Failures other than a death, in a job of 3 replica groups: how long until the survivors' next commit.

    python bench/replica_groups/failures.py [--times 5] [--only silence hang notice] [--device cuda] [--json]

Prints min / median / max over the repetitions, each the slowest survivor's:

    silence   SIGSTOP, with the default heartbeat timeout (2 s) and with 0.5 s; seconds
    hang      the training thread stalls while the link thread lives (on a GPU: a kernel that does not end),
              with --stuck-timeout 2: seconds beyond it
    notice    SIGKILL: from the lighthouse's decision that a member failed to a subscriber having the event, in
              another process of this host; milliseconds
"""

import argparse
import datetime
import json
import os
import platform
import signal
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
from workers.figures import cell, spread
from workers.groups import Groups, training

GROUPS = 3
STUCK_TIMEOUT_S = 2.0
SUBSCRIBER = """
import json, sys, time, everstep as es
with es.subscribe_failures(lighthouse=sys.argv[1]) as failures:
    for event in failures:
        print(json.dumps({"kind": event.kind.value, "at": time.monotonic()}), flush=True)
"""


def silence(times: int, timeout_s: float) -> list[float]:
    found = []
    with training(GROUPS, heartbeat_timeout_s=timeout_s) as groups:
        for _ in range(times):
            groups.until_whole()
            groups.clear()
            groups.job.pause(groups.rng.uniform(0.0, 0.5))
            victim = groups.take_victim()
            stopped_at = time.monotonic()
            os.kill(victim.process.pid, signal.SIGSTOP)
            found.append(resumed_after(groups, stopped_at))
            victim.process.kill()
            groups.bring_back(victim)
    return found


def hang(times: int, device: str) -> list[float]:
    """Seconds beyond the limit."""
    found = []
    with training(
        GROUPS,
        options=["--device", device],
        stuck_timeout_s=STUCK_TIMEOUT_S,
        stuck_kill_timeout_s=2 * STUCK_TIMEOUT_S,
    ) as groups:
        for _ in range(times):
            groups.until_whole()
            groups.job.until(
                lambda: min(len(group.commits) for group in groups.members.values()) > 20,
                "enough steps",
            )
            groups.clear()
            victim = groups.take_victim()
            victim.process.order("hang 0")
            groups.job.until(
                lambda victim=victim: any(r["event"] == "hung" for r in victim.reports), "it hangs"
            )  # type: ignore[misc]
            hung_at = next(r["at"] for r in victim.reports if r["event"] == "hung")
            found.append(resumed_after(groups, hung_at) - STUCK_TIMEOUT_S)
            groups.bring_back(victim)
    return found


def notice(times: int) -> list[float]:
    """Milliseconds."""
    found = []
    with training(GROUPS) as groups:
        job = groups.job
        subscriber = job.start(
            "the subscriber", [sys.executable, "-c", SUBSCRIBER, groups.lighthouse]
        )
        assert job.next_report(subscriber)["kind"].startswith("resync")
        for _ in range(times):
            groups.until_whole()
            groups.clear()
            victim = groups.take_victim()
            victim.process.kill()
            got_at = job.next_report(subscriber)["at"]
            decided_at = next(
                at for at, event in groups.lighthouse_events if event == "member failed"
            )
            found.append((got_at - decided_at) * 1e3)
            groups.bring_back(victim)
    return found


def resumed_after(groups: Groups, fault_at: float) -> float:
    """Seconds to the slowest survivor's first commit without the victim."""
    groups.until_survivors_continue()
    first = [
        next(c["at"] for c in group.commits if c["at"] > fault_at and c["participants"] < GROUPS)
        for group in groups.members.values()
    ]
    return max(first) - fault_at


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--times", type=int, default=5)
    parser.add_argument(
        "--only",
        nargs="+",
        choices=["silence", "hang", "notice"],
        default=["silence", "hang", "notice"],
    )
    devices.add_option(parser)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rows: dict[str, Any] = {}
    if "silence" in options.only:
        rows["SIGSTOP, defaults, s"] = spread(silence(options.times, 2.0), 2)
        rows["SIGSTOP, heartbeat timeout 0.5 s, s"] = spread(silence(options.times, 0.5), 2)
    if "hang" in options.only:
        rows[f"hung training thread, beyond the limit of {STUCK_TIMEOUT_S:g} s, s"] = spread(
            hang(options.times, options.device), 2
        )
    if "notice" in options.only:
        rows["notice to a subscriber, ms"] = spread(notice(options.times), 2)
    if options.json:
        print(json.dumps({"benchmark": "failures", "times": options.times, "rows": rows}))
        return
    print(
        f"{datetime.date.today()}, {platform.machine()}, {os.cpu_count()} cores; {' '.join(sys.argv)}"
    )
    for name, values in rows.items():
        print(f"{name:>60}  {cell(values)}")


if __name__ == "__main__":
    main()
