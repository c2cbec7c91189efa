"""Looks at a running script's frames, objects and tensors.

frames.py reads and assigns the script's variables, for state/found/ too. unsaved_objects.py finds
the state that a script with replica groups has forgotten to register.
"""
