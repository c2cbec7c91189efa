"""Decides whether a read has failed because of its batch, or because no read works (B1).

The other groups cannot tell. An outage of the storage may end one group, then the one that gets its
batch, and be over before it reaches a third. That looks exactly like a bad sample. So the rank that
has failed finds out itself, before it ends. It reads a *control*, which is another batch, and then
its own batch again.
"""

from collections.abc import Callable, Iterable

# A control may hold a bad sample too. It is unlikely that this many do.
CONTROLS_MAX = 3


def is_batch_at_fault[BatchT](
    batch: BatchT, controls: Iterable[BatchT], can_read: Callable[[BatchT], bool]
) -> bool:
    """Return whether a batch whose read has just failed fails again, right after a control passes.

    The order matters. If the outage ends in between, the batch passes too.
    """
    return any(map(can_read, controls)) and not can_read(batch)
