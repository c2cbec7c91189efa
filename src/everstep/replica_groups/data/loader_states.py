"""Shares the states of the shards' loaders, so that any group can read on in another's shard.

Each replica group reads a shard of a ShardedLoader through a loader of the script's. Now and then
sharded_loader.py has all groups exchange their loaders' `state_dict()`, as part of a step. If a
group dies, another group can continue its shard from the last state that was shared.
"""

from collections.abc import Container

from everstep.replica_groups.data.open_shard import LoaderState
from everstep.replica_groups.engine.api import EngineApi
from everstep.state.packing import pack, unpack


class LoaderStates:
    """The loader states that the groups have shared. They are equal on every member."""

    def __init__(self, engine: EngineApi) -> None:
        self._engine = engine
        # For each shard in progress, the newest loader state that its reader has shared.
        self.by_shard: dict[int, LoaderState] = {}
        # The packed states that the current step has gathered.
        self._gathered: list[bytes] = []

    def forget_gathered(self) -> None:
        """Forget what an earlier step has gathered, so that `commit` does not store it."""
        self._gathered = []

    def gather(self, own: tuple[int, LoaderState] | None) -> None:
        """Exchange the states with all members. They are stored only if the step commits.

        `own` is this group's shard and its loader's state, or None if it has no state to share.
        """
        packed = b""
        if own is not None:
            shard, state = own
            packed = pack([shard, *state])
        self._gathered = list(self._engine.gather_bytes(packed).values())

    def commit(self, shards_in_progress: Container[int]) -> None:
        """Keep the states that this step has gathered, and drop those of shards that have ended."""
        for packed in self._gathered:
            shard, batches, state = unpack(packed)
            self.by_shard[shard] = LoaderState(batches, state)
        self.by_shard = {
            shard: state for shard, state in self.by_shard.items() if shard in shards_in_progress
        }
