"""What the training scripts of these tests share."""

import io
import itertools
import os
import time
from pathlib import Path

import torch

from everstep.core.memory.messages import EndAttempt
from everstep.memory.nodes import pinning
from everstep.memory.nodes.agent_client import AgentClient
from everstep.settings.worker_environment import memory_server_address


class PlainLoops:
    """The loops of a script that has no line of Everstep."""

    epochs = steps = range
    enumerate = enumerate

    def __init__(self, objects, **options):
        pass

    def restore(self):
        return False

    def iter(self, loader, repeat=False, set_epoch=int, first_epoch=0):
        def cycle():
            for epoch in itertools.count(first_epoch):
                set_epoch(epoch)
                yield from loader

        return cycle() if repeat else iter(loader)


def wait_for_save(memory):
    """Wait until the latest save is complete, so that a busy machine changes no step's number."""
    saver = getattr(getattr(memory, "_session", None), "saver", None)
    while saver is not None and not saver.schedule.is_idle:
        # The next save's memory may wait for this, which the loop does only between two steps.
        if torch.cuda.is_initialized():
            pinning.unpin_retired()
        time.sleep(0.001)


def save_unseen(state, path):
    """Save atomically through a buffer, so that no in-memory save follows at an unknown step."""
    buffer = io.BytesIO()
    torch.save(state, buffer)
    Path(f"{path}.new").write_bytes(buffer.getvalue())
    os.replace(f"{path}.new", path)


def end_attempt(name):
    """Tell the agent that a forked attempt is over, as `es.restartable` does after a call."""
    AgentClient(memory_server_address(), name).tell(EndAttempt())
