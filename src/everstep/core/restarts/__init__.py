"""When workers, and functions within them, start again.

Begin with restart_policy.py for workers, and with calls.py for functions.

To *give up* a group is to restart it no more.
"""
