"""Planned changes of the quorum: the first one, joins, leaves, and the job's end.

Begin with proposals.py. history_start.py makes a history's first quorum.
"""
