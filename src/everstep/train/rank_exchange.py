"""Lets the ranks of a replica group tell each other a few bytes, without torch.distributed."""

import time
from typing import Any

import msgspec
import xxhash

from everstep.errors import GroupFailed, StepInterrupted
from everstep.train.group_presence import RankPresence
from everstep.train.presence import Presence

# One rank may read its part of a large checkpoint for much longer than another.
WAIT_MAX_S = 3600.0
_LOOK_S = 0.01


class RankExchange:
    """The values pass through the store in which the ranks have found their leader."""

    def __init__(self, presence: Presence) -> None:
        self._presence = presence

    def exchange(self, name: str, value: bytes) -> list[bytes]:
        """Give a value under a name that was not used before, and return those of all ranks.

        Raises GroupFailed, and StepInterrupted if the group loses its place in the job meanwhile.
        """
        presence = self._presence
        if not isinstance(presence, RankPresence):
            return [value]
        store: Any = presence._store_of_ranks
        start = xxhash.xxh3_64_hexdigest(store.get(presence._name_there))
        key = f"{presence._name_there}/{start}/{name}"
        if presence.group_rank > 0:
            store.set(f"{key}/{presence.group_rank}", value)
            self._wait(presence, [key])
            return msgspec.msgpack.decode(store.get(key), type=list[bytes])
        keys = [f"{key}/{rank}" for rank in range(1, presence.group_size)]
        self._wait(presence, keys)
        values = [value, *map(store.get, keys)]
        store.set(key, msgspec.msgpack.encode(values))
        return values

    def _wait(self, presence: RankPresence, keys: list[str]) -> None:
        began_at, evictions = time.monotonic(), presence.replica.evictions
        while not presence._store_of_ranks.check(keys):
            with presence.changed:
                presence.check()
                if presence.replica.evictions != evictions or presence.replica.has_left:
                    raise StepInterrupted("this group has lost its place in the job")
                presence.changed.wait(_LOOK_S)
            if time.monotonic() - began_at > WAIT_MAX_S:
                raise GroupFailed("the other ranks of this replica group did not answer")
