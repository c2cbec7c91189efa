"""Says in the log that a restarted process reads the script's own data from the beginning.

Only Everstep's samplers and loaders get their positions with the job's state. So this watches a
process up to its first optimizer step, and speaks if the job is further on than the script's own
state was. It changes nothing of the training.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from everstep.collectives.torch_private.loader_starts import before_loaders_start
from everstep.engine.member.runtime import MemberRuntime
from everstep.engine.state.saved_positions import SavedPositions
from everstep.monitor.script_line import script_line

# The log names at most this many loaders.
NAMED_MAX = 4

_REMEDY = "es.DistributedSampler and es.ShardedLoader keep the position (`everstep help data`)"
_STARTS_OVER = (
    "%s starts over at its first batch, but the job is at step %d. Unless the script skips ahead, "
    f"this group repeats samples. {_REMEDY}"
)
_POSITION_UNKNOWN = (
    "this script begins at step %d, and reads its data by itself. Unless it chooses its batches by "
    f"the job's step, its loader starts over and repeats samples. {_REMEDY}"
)


class OwnLoaders:
    """Collects the DataLoaders that the script reads before this process's first step."""

    def __init__(self, positions: SavedPositions) -> None:
        self._positions = positions
        self._hook = contextlib.ExitStack()
        self._names: list[str] = []
        self._is_drawing = False
        self.is_done = False

    def watch(self) -> None:
        if not self.is_done:
            self._hook.callback(before_loaders_start(self._loader_starts))

    def stop_watching(self) -> None:
        self.is_done = True
        self._hook.close()

    @contextlib.contextmanager
    def drawing(self) -> Iterator[None]:
        """Mark a block in which Everstep reads a loader, whose position it keeps."""
        self._is_drawing = True
        try:
            yield
        finally:
            self._is_drawing = False

    def _loader_starts(self, loader: DataLoader[Any]) -> None:
        # A validation is meant to begin at its first batch.
        if self._is_drawing or not torch.is_grad_enabled():
            return
        line = script_line() or "the training loop"
        name = f"{line}: the {type(loader).__name__} over a {type(loader.dataset).__name__}"
        if name not in self._names:
            self._names = [*self._names, name][-NAMED_MAX:]

    def first_step_made(self, step: int, runtime: MemberRuntime) -> None:
        """Name the loaders if they lag behind. The job has made `step` steps before this one."""
        self.stop_watching()
        # A script that has resumed at this step by itself has had the chance to set its loaders.
        if step <= self._positions.step or runtime.group_rank != 0:
            return
        for name in self._names:
            runtime.log.warning(_STARTS_OVER, name, step)
        if not self._names and not self._positions.sources:
            runtime.log.info(_POSITION_UNKNOWN, step)
