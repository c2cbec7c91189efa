"""What the training scripts of these tests share."""

import time

from everstep.memory.step_check import Repetition


class PlainLoops:
    """The loops of a script that has no line of Everstep."""

    epochs = steps = range
    enumerate = enumerate

    def __init__(self, objects, **options):
        pass


def wait_for_save(memory):
    """Wait until the latest save is complete, so that a busy machine changes no step's number."""
    training = getattr(memory, "_training", None)
    if training is None or isinstance(training._check, Repetition):
        return
    schedule = training.saver._schedule
    while schedule._due is None and not schedule._is_stopped.is_set():
        time.sleep(0.001)
