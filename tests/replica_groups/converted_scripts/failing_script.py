"""Adds saves, a resume and failures to the script of counting_script.py, and runs it."""

import json
import os
import signal

from tests.replica_groups.converted_scripts.counting_script import CONVERTED, FRAME
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

HELPERS = """
import json
rank, size = dist.get_rank(), dist.get_world_size()

def note(name, value):
    with open(name, "a") as file:
        print(json.dumps(value), file=file)

def die_once(condition):
    if condition and is_first(f"died-{rank}"):
        os.kill(os.getpid(), signal.SIGKILL)

def save(epoch, **more):
    if rank == 0:
        torch.save({"epoch": epoch, **net.state_dict(), **more}, "new.pt")
        os.replace("new.pt", "last.pt")
        note("saves", [epoch, net.weight[0].item()])

def resume():
    saved = torch.load("last.pt") if os.path.exists("last.pt") else {"epoch": -1}
    net.load_state_dict(saved, strict=False)
    return saved["epoch"] + 1, saved

def go_slowly_without_all():
    time.sleep(0 if manager.num_participants() == 2 else 0.3)
"""


def run(start, tmp_path, source, *options, **layout):
    return start(*options, script(tmp_path, FRAME + CONVERTED + HELPERS + source), **layout)


def notes(name):
    with open(name) as file:
        return list(map(json.loads, file))


def kill_node(job):
    """Wait until the victim of LOSES_NODE hangs, and kill its agent."""
    wait_until(lambda: os.path.exists("agent") and notes("agent"), DEADLINE_S)
    (lost,) = (it for it in job.agents if it.pid == notes("agent")[0])
    lost.kill(signal.SIGKILL)
    job.agents.remove(lost)


LOSES_NODE = """
for epoch in manager.epochs(resume()[0], 2):
    for i, _ in manager.enumerate(range(4)):
        if (rank, epoch, i) == ({victim}, 1, 1) and is_first("hangs"):
            note("agent", os.getppid())
            threading.Event().wait()
        {gather}
        step()
    save(epoch)
"""
