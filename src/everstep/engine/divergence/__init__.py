"""Finds out whether the members' weights differ, and why.

Begin with comparison.py.

- A *layout* divides the bytes of all parameters into *parts*.
- A *digest* is a short hash of a part. Each vote compares the digests of one part.
- An *investigation* compares all weights, after the digests have differed.
- To *level* is to copy one member's weights to all others.
"""
