"""Finds out where the iterations of the script's loop begin, so that joiners enter only there.

Begin with step_gate.py, which decides where a step may begin.

An *iteration* is one pass through the script's loop. It may step several optimizers, each in its
*turn*. Its *iteration start* is the call at which it begins.
"""
