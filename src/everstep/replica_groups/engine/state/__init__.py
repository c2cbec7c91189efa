"""Knows what the script has registered: its modules, optimizers, samplers and own values.

Begin with registry.py, which lists them. live_state.py saves and loads them.

A *part* is one registered object, such as a module or an optimizer. The *live state* is the state
of all parts, as it is in the memory of a member.
"""
