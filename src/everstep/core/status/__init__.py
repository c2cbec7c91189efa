"""A job's status, events and alarms, as operators see them.

Begin with summary.py. alarms.py decides when somebody is notified.

A group's *state* is one word for people, such as TRAINING or FAILED. The *chronicle* follows the
job's events, and keeps what has become of each group. core/hangs/ explains stalls.
"""
