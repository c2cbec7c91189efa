"""A stand-in for an agent, which starts workers and a standby, and waits.

python -m tests.launcher.workers.agent SCRIPT COUNT
"""

import os
import signal
import sys
from pathlib import Path

from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from tests.launcher.workers.workers import Scripts, environment


def say(*words: object) -> None:
    """Write a line in one piece, since the workers' children write to the same pipe."""
    os.write(1, " ".join(map(str, words)).encode() + b"\n")


def main() -> None:
    script, count = sys.argv[1:]
    starter = Starter(standbys=Standbys(count=1, preload=()))
    scripts = Scripts(Path(script).parent)
    launch = scripts.script(Path(script).read_text())  # once: the first worker may be reading it
    for _ in range(int(count)):
        process = starter.start(launch)
        process.watch(lambda _: say("death"), lambda status: say("exit", status.describe()))
        say("worker", process.pid)
    starter.standbys.load(environment())
    say("standby", *starter.standbys.pids)
    say("all started")
    signal.pause()


if __name__ == "__main__":
    main()
