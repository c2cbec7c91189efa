"""`everstep campaign`: runs a training script through many failures, and judges the result.

schedule.py   draws the failures from a seed
sandbox.py    gives the campaign a network, mounts and processes of its own
job.py        runs the script on machines that network.py makes, and follows its steps
probe.py      is loaded into each worker, and writes its steps down
strikes.py    makes the failures, those of the checkpoints with storage.py
judge/        reads what was written down, and knows nothing of Everstep
results.py    writes the judge's findings as JSON, as table.py's tables and as picture.py's SVG
course.py     does all that in order
"""

from everstep.campaign.probe import note_batch

__all__ = ["note_batch"]
