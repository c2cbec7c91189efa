"""Knows what the script has registered: its modules, optimizers, samplers and own values.

Begin with live_state.py.

The *live state* is all of that, as it is in the memory of a member.
"""
