"""Skips the data of steps that fail, for `max_skips` and `everstep rollback --skip-steps`.

The agents decide what to skip (core/memory/bad_data.py). A skip is a *hole* in each training loader
(core/memory/skips.py). The loops pass each batch through its loader's *feed*, which drops the
batches in holes. A dropped batch keeps its index, so no position in a checkpoint depends on a skip.

    skips.py            the skips of one training, and what a rank shows its agent of the current step
    feed.py             one loader's positions, and the size of its steps
    former_releases.py  derives that size for a checkpoint of release 0.9
"""
