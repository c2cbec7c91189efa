"""Saves the last committed step when a group holds the newest state, and cannot continue.

Begin with emergency_saver.py, the thread that saves. step_listener.py is the training thread's
part.
"""
