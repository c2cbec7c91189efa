"""What the lighthouse knows of a job, and the small changes to that.

Begin with lighthouse_state.py. roster.py has the connected processes.

A *suspect* is a member against which there is evidence of a failure. A group is *missed* if it may
hold the job's weights and is absent, and *gone* if it is known to hold none.
"""
