"""Detects ranks that hang, and chooses the timeouts for that.

Begin with hang.py. limits.py says how long a rank may take, and stalls.py watches a script of which
only the steps are known.

- A *clock* is an activity that has a limit, such as an open section or the time since the last
  heartbeat. Its *soft* deadline comes after a fraction of the limit, and makes the rank suspect.
  Its *hard* deadline is the limit itself.
- An *interval* is the time between two heartbeats, in a section, or outside of sections. It is
  *mixed* if any code of the script may run in it.
- A limit is *given* by the user, *calculated* by the script, or *learned* from past intervals.
- A rank *waits* while it is in a section that is marked as waiting for other ranks, such as a
  reduction. It is *busy* if its stack changes from one poll to the next, or if it uses CPU time or
  does I/O.
- A *stall* is a time without a step that exceeds a limit. It is *overdue* once `--restart-on-hang`
  may act on it.
"""
