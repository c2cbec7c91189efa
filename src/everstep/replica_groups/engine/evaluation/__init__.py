"""Splits a validation among the replica groups, for `manager.evaluate`.

Begin with evaluator.py, which the Engine calls. evaluation.py runs one validation. joint_write.py
uses the same members for `manager.save`.

- A *share* is the batches that one group evaluates. Each group that made the latest step has one. A
  learner of that step has none, and only receives the result.
- An evaluation's *members* are the groups with a share, and the learners. Each has a *number*:
  share n belongs to member n, and the learners come last.
- The *source* is the member whose module buffers all use.
"""
