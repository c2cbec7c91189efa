"""Notices a library's trainer whose callback advances the loop, and that the script has not passed.

The counters and the loader of such a loop are in the library's frames, which are not searched.
"""

import torch

from everstep.state.found.script import Script
from everstep.state.inspection.frames import outside_frames
from everstep.state.inspection.script_variables import find_objects
from everstep.state.objects import Objects
from everstep.state.stateful import has_state_dict

_NOT_PASSED = (
    "the loop runs within {kind}.{method}(), and a resume would lack the counters and the position "
    "of that {kind}. Pass that {kind} among the objects (`everstep help other-trainers`), or pass "
    "find_state=False if they have all of its state"
)


def about_unpassed_trainer(script: Script, objects: Objects) -> str:
    """Return the error about such a trainer, or "". Call this within the loop's first `next()`."""
    frames = script.frames()
    if not frames or script.has_loop_around(frames[-1]):
        return ""
    # These frames lie between the script's start and its callback.
    between = (it for it in outside_frames() if frames[0].depth < it.depth < frames[-1].depth)
    methods = (it for it in between if it.is_function and not script.has_module(it.globals))
    owners = [(it.variables().get("self"), it.code.co_name) for it in methods]
    trainers = [
        (owner, method)
        for owner, method in owners
        if has_state_dict(owner) and not isinstance(owner, torch.nn.Module)
    ]
    if not trainers:
        return ""
    trainer, method = trainers[0]
    # A passed object with `state_dict()` may save the trainer's state. A model's hooks do not.
    stateful = (it for it in objects.by_name.values() if has_state_dict(it))
    holders = [it for it in stateful if not isinstance(it, torch.nn.Module | torch.optim.Optimizer)]
    if any(it is trainer for it in find_objects((type(trainer),), holders).values()):
        return ""
    return _NOT_PASSED.format(kind=type(trainer).__name__, method=method)
