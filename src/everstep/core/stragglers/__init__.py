"""Finds what slows a job without replica groups down. core/status/stragglers.py does so for groups.

- A rank's *own time* is the time in which it certainly waits for no other rank: its GPU is idle, and
  its training thread is in no collective or backward pass. monitor/sampler.py measures it.
- A *place* is where a rank spends own time: a line, its DataLoader, or garbage collection.
- A *window* is a range of optimizer steps. It is divided into *slots* of equally many steps.
- A *finding* is a cause of slowness, with its cost.

All ranks make a window's steps in the same time. So whatever own time one rank has more than the
others, they spend waiting for it.

    measurement.py   in the lighthouse, chooses the windows and confirms the findings
    windows.py       in a worker, sums up the samples of a window
    comparison.py    compares the ranks in one window
    wording.py       puts a finding into words
    messages.py      what the three processes send each other
"""
