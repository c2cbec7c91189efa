"""Finds out whether the members' weights differ, and why.

Begin with comparison.py.

- A *layout* divides the bytes of all parameters into *parts*.
- A *digest* is a short hash of a part. Each vote compares the digests of one part.
- An *investigation* compares all weights, after the digests have differed.
- A *full comparison* is of one digest of all weights. A member asks for it when they go into a
  checkpoint or to a joiner, by a vote that differs on purpose.
- A checkpoint is *unproven* until all weights were found equal at a later step. If its writer
  turns out to differ before that, it is marked as bad, and no job resumes from it.
- To *level* is to copy one member's weights to all others.
"""
