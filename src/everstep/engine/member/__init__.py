"""Runs the member's state machine (core/member) in this process, with its lock, link and clocks.

Begin with runtime.py. group_runtime.py extends it for groups of several ranks.

Rank 0 of a replica group is its *leader*, and the other ranks are *followers*. The ranks of one
group are each other's *siblings*. The *link* is the connection to the lighthouse.
"""
