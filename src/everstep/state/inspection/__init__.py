"""Looks at a running script's objects and tensors, and changes none of them.

Begin with unsaved_objects.py, which finds the state that a script has forgotten to register.
"""
