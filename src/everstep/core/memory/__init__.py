"""The rules of in-memory checkpoints. everstep/memory/ explains the design and its terms.

parts.py       the names of checkpoints and their files, and which node holds which
lineage.py     where a training comes from, across rollbacks and stages
history.py     what the agents remember of earlier attempts
choice.py      decides whether, and from which checkpoint, a training resumes
plan.py        decides what that resume loads, which edits apply, and which checks may stop it
skips.py       a step's data, and the skips that remove it
bad_data.py    decides whether a step's data has caused a failure
messages.py    what workers and their agent tell each other
inventory.py   what one agent holds
interval.py    the time between two saves
uptime.py      the time between two failures
"""
