"""Judges a run from what its processes wrote down. It imports nothing from outside this folder.

So it cannot share a mistake with Everstep, and it judges other launchers by the same rules.
"""
