"""Converts a bookmark that counts other batches than the script's loader has now.

That is so after a change of the batch size, or of the number of ranks, which is a *resize*.
"""

from typing import Any

import msgspec

from everstep.core.memory.messages import LogOnce
from everstep.memory.loaders.batching import batches_left
from everstep.memory.loaders.context import HELP, Context
from everstep.memory.loaders.reader_bookmark import Batching, Order, ReaderBookmark

REWIND = f'To begin that epoch again instead, pass seek="rewind" ({HELP})'
_NO_ORDER = (
    "the loader's position cannot be counted in samples. That needs a map-style DataLoader with "
    "one of torch's samplers"
)
NOT_OF_JOB = (
    "the position in a loader belongs to one rank, unless that is a map-style DataLoader with "
    "torch's DistributedSampler, or one from accelerate, which may need use_seedable_sampler=True. "
    "For a stream, keep the position of the whole job in a dict among the objects. Open the stream "
    'there between memory.restore() and the outermost loop, and pass seek="none"'
)
NOT_COUNTED = (
    "the trainer counts batches, while this loader has its position only in its state. Change the "
    "batch size after an epoch"
)
_NO_BATCH_SIZE = (
    "release 0.8 has not saved the loader's batch size. Run the job on its earlier number of ranks "
    "until it has stored a new checkpoint"
)


def has_other_batches(old: Batching | None, new: Batching) -> bool:
    """Return whether the batches are known to differ, on an unchanged number of ranks."""
    if old is None or not old.batch_size or not new.batch_size:
        return False
    have_orders = old.order is not None and new.order is not None
    return old.batch_size != new.batch_size or (have_orders and old.ranks != new.ranks)


def why_not_convertible(old: Batching | None, new: Batching, *, is_resized: bool) -> str:
    if old is None:
        return _NO_BATCH_SIZE
    if is_resized and not (old.is_of_job and new.is_of_job):
        return NOT_OF_JOB
    if old.order is None or new.order is None:
        return _NO_ORDER
    if old.order != new.order:
        return f"the loader's order was {_text_of(old.order)}, and is {_text_of(new.order)}"
    return ""


def at_same_sample(bookmark: ReaderBookmark, loader: Any, new: Batching) -> ReaderBookmark | None:
    """Return the bookmark in the new batches, or None if the loader itself skips past it."""
    assert bookmark.batching is not None
    samples = bookmark.batching.samples_before(bookmark.index)
    index = len(loader) - batches_left(loader, samples) if samples else 0
    if samples < new.shift or index < 0:
        return None
    shift = samples - index * new.width
    batching = msgspec.structs.replace(new, shift=shift, is_redistributed=samples > 0)
    return msgspec.structs.replace(bookmark, index=index, batching=batching, length=len(loader))


def describe_change(old: Batching | None, new: Batching, context: Context) -> str:
    if context.is_resized or old is None:
        return "the number or the layout of the ranks has changed"
    return f"the batch size was {old.batch_size:,}, and is {new.batch_size:,}"


def log_conversion(bookmark: ReaderBookmark, change: str, context: Context) -> None:
    assert bookmark.batching is not None
    if samples := bookmark.batching.samples_before(bookmark.index):
        text = f"{change}, so the ranks divide the rest of the epoch, after {samples:,} samples"
        context.agent.tell(LogOnce(text))


def _text_of(order: Order) -> str:
    seed = "" if order.seed is None else f" with the seed {order.seed}"
    return f"{order.kind.value} over {order.length:,} samples{seed}"
