"""Leads from the evidence of a failure to the Grant of the survivors' quorum.

Begin with failure_rounds.py. decision.py decides what becomes of the interrupted step.
"""
