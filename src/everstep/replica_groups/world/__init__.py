"""Shows a script torchrun's *world*: one default group with all ranks of the job, which is fixed.

`es.init_process_group()` sets it up. A rank whose replica group is not in the quorum is *down*. It
keeps its number, and each collective has a rule for that case.

Read world_group.py first.
"""
