"""Machines that lack one rule each. They prove that the simulator's checks can fail."""
