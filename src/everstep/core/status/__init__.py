"""A job's status, events and alarms, as operators see them.

Begin with summary.py. job_state.py derives the job's state, conditions.py lists the lasting
problems, and alarms.py decides when somebody is notified.

A group's *state* is one word for people, such as TRAINING or FAILED. group_tracker.py derives it
from the job's events. core/hangs/ explains stalls.
"""
