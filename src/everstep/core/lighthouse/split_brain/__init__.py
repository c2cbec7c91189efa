"""Decides whose state counts when the lighthouse's record and the groups disagree.

Begin with strangers.py.

A *stranger* is a group that holds state, is not in the quorum, and is not known to be outdated.
Strangers that train are a *rival* of the quorum.
"""
