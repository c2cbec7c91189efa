"""When workers, and functions within them, start again.

Begin with restart_policy.py for workers, and with attempt_coordinator.py for functions.
"""
