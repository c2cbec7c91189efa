"""Splits a validation among the replica groups, for `manager.evaluate`.

Begin with evaluator.py, which the Engine calls. evaluation.py runs one validation.
"""
