"""Tracks a worker's training loop, and notifies other features of the loop's events.

The state machine and its terms are in core/loop/. Begin with listeners.py, which has the events.
"""
