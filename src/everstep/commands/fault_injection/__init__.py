"""Fault injection: runs a training script through many failures, and checks the result.

The command is `everstep campaign`, and a *campaign* is one run of it.

comparison/ tests a script without replica groups. For one with them:

course.py         runs the campaign from beginning to end; start reading there
plan.py           holds the campaign's options
schedule.py       draws the failures from a seed
sandbox.py        gives the campaign a network, mounts and processes of its own
private_files.py  keeps the script from changing any real file
machines.py       emulates several machines on one computer; network.py connects them
job.py            runs the script on those machines, and follows its steps
probe.py          is loaded into each worker, and writes the worker's steps down
suspects.py       injects bad samples and bad GPUs, as a part of the probe
strikes.py        causes the failures
storage.py        provides a disk for the checkpoints that can be made to fail
checker/          checks what was written down, and imports no other part of Everstep
results.py        writes the checker's findings as JSON, as tables (table.py) and as SVG (picture.py)

A *contender* is a launcher with its script, which the campaign puts through failures: Everstep, or
a baseline such as torchft. A failure is *total* if it takes all nodes down, so that no copy of the
weights survives.
"""
