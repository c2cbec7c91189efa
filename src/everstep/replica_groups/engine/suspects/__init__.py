"""Finds out which group and which batch have caused an abort, a death or a divergence.

Begin with diagnosis.py, which holds the inquiries. Their rules and words are those of
core/batches/.

A *probe* is the sum of a bucket's gradients, or of a sample of them. It is finite only if all
summed values are.
"""
