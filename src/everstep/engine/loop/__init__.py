"""Knows where the script is in its loop.

A *top* is the beginning of an iteration, where no gradients have been accumulated. Everstep's own
loops say when the script is at one. Groups enter only there (gate.py). A state belongs to a
*place*: a top, and how far the script had come since (place.py). A script that gets the state of a
later place than its own runs up to that place without effect, which is a *replay* (replay.py).
"""
