"""Divides the data of torchtitan's own loader among the replica groups.

The trainer (trainer.py) gets a ShardedData in place of that loader. It is a
ShardedLoader, so if a group dies, its shard is left for the next group that needs one.
"""

import functools
import sys
from typing import Any

from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.sharded_loader import ShardedLoader


class ShardedData(ShardedLoader[int]):
    """Yields batches of the trainer's own loader. Each rank of each group has its own part.

    Suppose that there are 2 groups of 4 data-parallel ranks. torchtitan's loader then divides the
    data as if for 8 ranks. The parts 0 to 3 form shard 0 of the ShardedLoader, and the parts 4 to 7
    form shard 1. Each group reads one shard at a time, and each of its ranks one part of that.
    """

    def __init__(
        self, manager: Manager, config: Any, *, dp_world_size: int, dp_rank: int, **more: Any
    ) -> None:
        groups = engine_of(manager).settings().announced_groups

        def open_part(shard: int) -> Any:
            # The ShardedLoader asks for the loader's state every STATE_EVERY batches.
            options = dict(more)
            if "snapshot_every_n_steps" in options:
                options["snapshot_every_n_steps"] = self.STATE_EVERY
            loader = config.build(
                dp_world_size=groups * dp_world_size,
                dp_rank=shard * dp_world_size + dp_rank,
                **options,
            )
            return _without_pickle(loader)

        # A ShardedLoader usually divides a shard's batches among the group's ranks. SHARES_BATCHES
        # turns that off, normally for tensor parallel ranks, which need the same batches. Here we
        # set it because torchtitan has divided the data among the ranks already.
        engine_of(manager).declare(Trait.SHARES_BATCHES)
        self._key = f"rank {dp_rank}"
        self._groups = groups
        super().__init__(manager, range(groups), open_part)
        # A shard is a group's whole share of the data, so a read error must not skip its rest.
        self._shard_readers.may_skip_rest = False

    def close(self) -> None:
        """Do nothing. The trainer calls this, but the shards' loaders end with the Manager."""

    def state_dict(self) -> dict[str, object]:
        """Return this rank's position in the data, under a key that includes the rank.

        The ranks of a group write one checkpoint together, but are at different positions.
        """
        return {self._key: super().state_dict(), "groups": self._groups}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["groups"] != self._groups:
            raise ConfigError(
                f"the checkpoint's data is divided among {state['groups']} replica groups, "
                f"but this job has {self._groups}: start the same number of groups, or read the "
                "data from its beginning by putting dataloader into exclude_from_loading"
            )
        super().load_state_dict(state[self._key])


def _without_pickle(loader: Any) -> Any:
    """Make the loader use torchdata's plain `state_dict` and `load_state_dict`, and return it.

    torchtitan pickles that state. But other groups have to read it, and we never send pickles.
    """
    # Since 0.4, torchtitan does without torchdata, and its loader has a plain state.
    module = sys.modules.get("torchdata.stateful_dataloader")
    if module is not None and isinstance(loader, stateful := module.StatefulDataLoader):
        for name in ("state_dict", "load_state_dict"):
            setattr(loader, name, functools.partial(getattr(stateful, name), loader))
    return loader
