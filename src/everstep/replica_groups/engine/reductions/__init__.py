"""Defines the reductions of a step, in a form that can be sent again after a failure.

Begin with reduction_log.py. buckets.py has the gradients, and header.py says who has contributed
them.

- The *reduction log* holds the units of the current attempt.
- A *bucket* is the gradients that are reduced in one operation.
- The *header* is a small reduction that tells every member which samples each has put into the
  step. A *source* of samples is a sampler or a loader of the script's.
- An *optional* reduction is one that the step can do without, and that its lineage ignores.
"""
