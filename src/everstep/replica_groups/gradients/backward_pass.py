"""Follows a backward pass for a Reducer (reducer.py): which buckets are ready, and when it ends.

One `backward()` of the script may consist of several passes of autograd, since reentrant activation
checkpointing runs a pass within a pass. Only the end of the outermost one counts.
"""

from collections.abc import Callable

import torch

from everstep.replica_groups.engine.reductions.buckets import Bucket
from everstep.torch_private.backward import (
    backward_pass_id,
    enclosing_backward_node,
    queue_backward_callback,
)


class BackwardPass:
    """A `backward()` that is under way, including the passes that are nested in it."""

    def __init__(self, buckets: list[Bucket]) -> None:
        self.buckets = buckets
        # The ids of the parameters whose gradients are ready.
        self.arrived: set[int] = set()
        # How many of the buckets are being reduced. They are always launched in their order.
        self.launched = 0
        # The streams on which the gradients were computed. FSDP2 has some of its own.
        self.streams: set[torch.cuda.Stream] = set()

    @property
    def has_complete_bucket(self) -> bool:
        """Whether all gradients of the next bucket are ready."""
        return self.launched < len(self.buckets) and self.buckets[self.launched].ids <= self.arrived


class PassEndWatcher:
    """Calls a function when the outermost backward pass ends."""

    def __init__(self) -> None:
        # The ids of the passes that will call `_pass_ended`.
        self.watched_ids: set[int] = set()

    def watch(self, on_end: Callable[[], None]) -> None:
        """Have `on_end` called after the running pass, and all passes that enclose it, have ended.

        This does nothing if the running pass is watched already.
        """
        pass_id = backward_pass_id()
        if pass_id not in self.watched_ids:
            self.watched_ids.add(pass_id)
            queue_backward_callback(lambda: self._pass_ended(on_end))

    def _pass_ended(self, on_end: Callable[[], None]) -> None:
        """Handle the end of a pass, or defer that to the pass which encloses it."""
        # In a nested pass, this is the node of the outer pass that has called `backward()`.
        enclosing_node = enclosing_backward_node()
        if enclosing_node is None:
            # torch's DDP and FSDP have end-of-pass callbacks too. One queued now runs after theirs.
            queue_backward_callback(lambda: self._outermost_pass_ended(on_end))
            return

        # A hook on that node runs within the outer pass, so `watch` applies to the outer pass.
        def watch_outer_pass(*_: object) -> None:
            handle.remove()
            self.watch(on_end)

        handle = enclosing_node.register_hook(watch_outer_pass)

    def _outermost_pass_ended(self, on_end: Callable[[], None]) -> None:
        self.watched_ids.clear()
        on_end()
