"""Checks that a checkpoint is worth saving, and that a resume from it is exact.

Read the files in this order:

    health.py      whether the state is worth saving
    ddp_check.py   whether DDP's parameters differ between the ranks
    rounding.py    whether such a difference is only rounding
    unrestorable.py warns about loaders and passed values that a resume would not restore
    structure.py   whether a resume has the hooks and layers that the loop had added
    step_check.py  compares the first repeated steps with their first execution
    norms.py       the norms of a step's gradients and weights, for that comparison
"""
