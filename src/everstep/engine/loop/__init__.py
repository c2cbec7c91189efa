"""Finds out where the iterations of the script's loop begin, so that joiners enter only there.

Begin with step_gate.py, which decides where a step may begin.
"""
