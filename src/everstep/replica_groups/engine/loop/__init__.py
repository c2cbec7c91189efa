"""Tracks a worker's training loop, and notifies other features of the loop's events.

The state machine and its terms are in core/loop/. Begin with script_loop.py, which begins the steps,
and listeners.py, which has the events. guessed_loop/ finds the iterations of a script that uses none
of Everstep's iterators.
"""
