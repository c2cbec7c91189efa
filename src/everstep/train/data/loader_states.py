"""Shares the states of the shards' loaders, so that any group can read on in another's shard.

Each replica group reads a shard of a ShardedLoader through a loader of the script's. Now and then
sharded_loader.py has all groups exchange their loaders' `state_dict()`, as part of a step. If a
group dies, another group can continue its shard from the last state that was shared.
"""

from collections.abc import Container

import torch

from everstep.collectives.process_group import ReduceOp
from everstep.engine.engine import Engine
from everstep.engine.reductions.header import bytes_of
from everstep.engine.reductions.reduction_log import TensorReduction
from everstep.train.data.open_shard import LoaderState, pack, unpack

_LENGTH_BYTES = 8


class LoaderStates:
    """The loader states that the groups have shared. They are equal on every member."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # For each shard in progress, the newest loader state that its reader has shared.
        self.by_shard: dict[int, LoaderState] = {}
        # The states that the step at hand has gathered, with a row for each group that reads.
        self._table: torch.Tensor | None = None

    def forget_gathered(self) -> None:
        """Forget what an earlier step has gathered, so that `commit` does not store it."""
        self._table = None

    def gather(self, own: tuple[int, LoaderState] | None, *, slot: int, slots: int) -> None:
        """Exchange the states with all members. They are stored only if the step commits.

        `own` is this group's shard and its loader's state, or None if it has no state to share.
        This group is number `slot` of the `slots` groups that read.

        This is an all-gather, done as a sum. Each member fills its own row of a table of zeros with
        the state's length and its bytes, so the sum of all tables has every row.
        """
        packed_state = b""
        if own is not None:
            shard, state = own
            packed_state = pack([shard, *state])
        # All members' tables must have the same shape, so they first agree on its size.
        sizes = torch.tensor([len(packed_state), slots], device="cpu")
        self._reduce(sizes, ReduceOp.MAX)
        width, rows = sizes.tolist()
        if width:
            self._table = torch.zeros(rows, _LENGTH_BYTES + width, dtype=torch.uint8, device="cpu")
            row = len(packed_state).to_bytes(_LENGTH_BYTES, "little") + packed_state
            self._table[slot, : len(row)] = torch.frombuffer(bytearray(row), dtype=torch.uint8)
            self._reduce(self._table, ReduceOp.SUM)

    def _reduce(self, tensor: torch.Tensor, op: ReduceOp) -> None:
        self._engine.reduce(TensorReduction(tensor, op, is_average=False))
        self._engine.complete_reductions()

    def commit(self, shards_in_progress: Container[int]) -> None:
        """Keep the states that this step has gathered, and drop those of shards that have ended."""
        if self._table is not None:
            for row in self._table:
                self._store_row(bytes_of(row))
        self.by_shard = {
            shard: state for shard, state in self.by_shard.items() if shard in shards_in_progress
        }

    def _store_row(self, row: bytes) -> None:
        size = int.from_bytes(row[:_LENGTH_BYTES], "little")
        if size:
            shard, batches, state = unpack(row[_LENGTH_BYTES : _LENGTH_BYTES + size])
            self.by_shard[shard] = LoaderState(batches, state)
