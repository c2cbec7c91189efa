"""The engine that runs a training step. Scripts import nothing from here: train/ calls it for them.

Begin with engine.py, where a step begins and is decided. stepper.py runs the step's reductions and
its vote, and handles failures. presence.py connects this process to the job.

For any other subject, begin with the file named here. Each leads to the smaller files beside it.

    where a step may begin in the script's loop      step_gate.py
    averaging the gradients                          reducer.py
    sharing buffers, such as BatchNorm's             shared_buffers.py
    the vote                                         voter.py
    entering a quorum, and lending state to it       recovering.py
    copying the state while the others train         catching_up.py
    comparing the members' weights                   comparison.py
    `manager.evaluate`                               evaluator.py
    groups of several ranks                          group_presence.py, holdings.py
    warnings about a script                          advice.py
    where the time goes                              timekeeper.py
"""

import torch

from everstep.settings.torch_version import check_torch

# This runs first, so that an unsupported torch gives a clear error instead of a failed import.
check_torch(torch)
