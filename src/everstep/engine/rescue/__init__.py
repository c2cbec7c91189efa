"""Saves the last committed step when a group holds the newest state, and cannot go on.

Begin with rescue.py, the thread that saves. rescuing.py is the training thread's part.
"""
