"""Leads from the evidence of a failure to the Grant of the survivors' quorum.

Begin with failure_rounds.py. decision.py decides what becomes of the interrupted step.

A *round* handles one failure: Notice to every member, Ready from each, and then the Grant.
"""
