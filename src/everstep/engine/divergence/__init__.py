"""Finds out whether the members' weights differ, and why.

Begin with comparison.py.

A *digest* is a short hash of a part of the weights. Each vote compares the digests of one part.
"""
