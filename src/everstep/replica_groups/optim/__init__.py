"""The state of an optimizer and its schedulers, as it is copied to a joiner or saved.

Begin with optimizer_state.py. scheduler_states.py follows the schedulers.
"""
