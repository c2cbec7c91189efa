"""Runs the collectives that a script makes between `es.init_process_group()` and its loop.

That part of the script is its *setup*. There is no quorum yet, since the script has not made its
state. And a group that rejoins runs its setup alone, hours after the others.

So these collectives go through one group, the *host*, which the lighthouse names. Every group's
leader keeps their results in a *record*. A group that comes later reads the record instead.

Read setup_collectives.py first.
"""
