"""Runs the member's state machine (core/member) in this process, with its lock, link and clocks.

Begin with runtime.py. group_runtime.py extends it for groups of several ranks.

The ranks of one group are each other's *group peers*. A *channel* is the connection between a
follower and its leader.
"""
