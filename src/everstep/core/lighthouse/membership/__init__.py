"""Planned changes of the quorum: the first one, joins, leaves, and the job's end.

Begin with proposals.py. founding.py makes a history's first quorum.

A *proposal* is the next quorum, which the members adopt at a step boundary. To *found* a history is
to begin it, from step 0 or from a checkpoint.
"""
