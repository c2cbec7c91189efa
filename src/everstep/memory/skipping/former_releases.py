"""Derives a feed's cursor from a checkpoint of release 0.9, which has not recorded one.

`everstep rollback --skip-steps` needs the size of a step. That follows from the batches and the
steps that the checkpoint has counted, if the one is a multiple of the other.
"""

import math

from everstep.memory.loaders.iterators import IteratorPosition
from everstep.memory.loaders.reader_bookmark import ReaderBookmark
from everstep.memory.skipping.feed import Cursor


def cursor_at(bookmark: ReaderBookmark, index: int, accumulation: int) -> Cursor:
    """Return the cursor before the batch `index`. `accumulation` is 0 if it is not known."""
    # Release 0.8 has not saved the batch size.
    if bookmark.batching is None:
        return Cursor()
    width = bookmark.batching.width or 1
    position = bookmark.batching.shift + index * width
    return Cursor(position=position, sizes=(accumulation * width,) if accumulation else ())


def cursor_of_loop(bookmark: ReaderBookmark, steps_in_pass: int, steps_per_pass: float) -> Cursor:
    """`steps_per_pass` is the mean of the earlier epochs, or 0 if there were none."""
    accumulation = 0
    if steps_in_pass and not bookmark.is_redistributed:
        accumulation = _ratio(bookmark.index, steps_in_pass)
    elif steps_per_pass and bookmark.length:
        accumulation = _only_accumulation(bookmark.length, steps_per_pass)
    return cursor_at(bookmark, bookmark.index, accumulation)


def cursor_of_iterator(position: IteratorPosition, steps: int) -> Cursor:
    """The iterator has served this many steps."""
    if position.within_pass is None:
        return Cursor()
    bookmark, index = position.within_pass.bookmark, position.within_pass.index
    accumulation = 0
    if not bookmark.is_redistributed and (position.passes == 1 or bookmark.length):
        accumulation = _ratio((position.passes - 1) * (bookmark.length or 0) + index, steps)
    return cursor_at(bookmark, index, accumulation)


def _ratio(batches: int, steps: int) -> int:
    return batches // steps if steps and batches % steps == 0 else 0


def _only_accumulation(batches: int, steps: float) -> int:
    """Return the accumulation with which an epoch has these steps, unless several or none fit."""
    # The script may or may not make a step with the epoch's last, fewer batches.
    candidates = range(1, math.ceil(batches / max(steps - 1, 1)) + 1)
    fitting = [it for it in candidates if steps in (batches // it, math.ceil(batches / it))]
    return fitting[0] if len(fitting) == 1 else 0
