"""Runs a script, and strikes it before one of its lines.

    python striker.py SCRIPT STEPS [KIND RANK LINE VISIT]

Without a fault, each rank writes down how often it has come to each line.
"""

import collections
import errno
import functools
import itertools
import json
import os
import re
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

from everstep.core.lighthouse.state.job_config import JobConfig

STRUCK = Path("struck")
BACK = Path("back")
# The others wait this long for a restarted group, which may never reach its loop.
RESTART_S = 10.0
WITHIN_A_LINE = ("<lambda>", "<dictcomp>")
LOOP_HEAD = re.compile(r" in (manager|sampler)\.")


def trace_again(trace, *_):
    sys.setprofile(None)
    sys.settrace(trace)


def strike(kind):
    is_first_time = not STRUCK.exists()
    STRUCK.touch()
    if kind == "lasting":
        # Python ends the tracing when a trace function raises, and Everstep may catch the error.
        sys.setprofile(functools.partial(trace_again, sys.gettrace()))
        raise AttributeError("a typo")
    if is_first_time and kind == "passing":
        raise OSError(errno.ESTALE, "Stale file handle")
    if is_first_time:
        os.kill(os.getpid(), {"kill": signal.SIGKILL, "sigterm": signal.SIGTERM}[kind])


def main():
    script, steps, *fault = sys.argv[1:]
    ranks = int(os.environ["LOCAL_WORLD_SIZE"]) if "TWO_NODES" in os.environ else 1
    group = int(os.environ["REPLICA_GROUP_ID"])
    own_rank = group * ranks + int(os.environ["LOCAL_RANK"]) % ranks
    visits = collections.Counter()
    lines = Path(script).read_text().splitlines()
    loop_lines = [n for n, text in enumerate(lines, 1) if LOOP_HEAD.search(text)]
    has_struck_before = STRUCK.exists()
    waits = itertools.count()

    def wait_for_rejoin():
        """Make the steps long, so that a group that was struck is back before the job's end."""
        if "LONG_STEPS" not in os.environ or not STRUCK.exists():
            return
        if has_struck_before:
            BACK.touch()
            return
        # A group that got SIGTERM needs the others for a step before it can leave.
        if next(waits) == 2 and group != int(fault[1]) // ranks:
            deadline = time.monotonic() + RESTART_S
            while not BACK.exists() and time.monotonic() < deadline:
                time.sleep(0.02)
        time.sleep(0.4)

    def on_line(frame, event, _):
        if event != "line":
            return on_line
        line = frame.f_lineno
        visits[line] += 1
        is_at_fault = bool(fault) and [own_rank, line] == [int(fault[1]), int(fault[2])]
        if is_at_fault and (visits[line] == int(fault[3]) or STRUCK.exists()):
            strike(fault[0])
        if line in loop_lines:
            wait_for_rejoin()
        return on_line

    def on_call(frame, *_):
        code = frame.f_code
        return on_line if code.co_filename == script and code.co_name not in WITHIN_A_LINE else None

    if has_struck_before and "SLOW_START" in os.environ and not BACK.exists():
        BACK.touch()
        time.sleep(2 * JobConfig.join_timeout_s)
    sys.argv = [script, steps]
    sys.settrace(on_call)
    threading.settrace(on_call)
    runpy.run_path(script, run_name="__main__")
    sys.settrace(None)
    Path(f"visits-{own_rank}.json").write_text(json.dumps(visits))


if __name__ == "__main__":
    main()
